//! Finds the keys that the commands of an append-only file use. All other keys of its RDB data need no replay.

use super::reader::{PartReader, is_named};
use crate::import::requests::{ImportFilter, ImportRequests};
use crate::import::source::{gzip, read_rdb, unreadable};
use dcache_app::error::{CliError, Result};
use dcache_commands::{self as commands, Renames, Routing};
use dcache_protocol::resp::parse::Args;
use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;

/// A superset of the names that the commands use, in any database.
#[derive(Default)]
pub struct TouchedKeys {
    hasher: RandomState,
    hashes: HashSet<u64>,
    /// Whether some command may use any key.
    is_everything: bool,
}

impl TouchedKeys {
    /// Reads the commands of all `parts`.
    pub fn in_parts(parts: &[PathBuf], renames: &Renames) -> TouchedKeys {
        let mut touched = TouchedKeys::default();

        // If a part is damaged, the replay reports it.
        touched.is_everything = parts.iter().any(|part| touched.add_part(part, renames).is_err());
        touched
    }

    pub fn contains(&self, name: &[u8]) -> bool {
        self.is_everything || self.hashes.contains(&self.hasher.hash_one(name))
    }

    fn add_part(&mut self, path: &std::path::Path, renames: &Renames) -> Result<()> {
        let mut input = gzip::open(path, 0).map_err(|error| unreadable("", &error))?;
        let mut reader = PartReader::new("", &mut input)?;

        reader.read_preamble(|input| {
            let nothing = ImportRequests::new(ImportFilter::default(), u64::MAX);
            read_rdb("", input, None, nothing, Some(&mut |_, _| {}), &mut |_| true)
        })?;

        reader.read_commands(&mut |args, _| match self.add_command(args, renames) {
            true => Ok(()),
            false => Err(CliError::failed("a command may use any key")),
        })?;
        Ok(())
    }

    /// Adds the keys of a command. Returns `false` if its arguments may not name all of them.
    fn add_command(&mut self, args: Args<'_>, renames: &Renames) -> bool {
        if ["SELECT", "PING", "FUNCTION", "PUBLISH"].iter().any(|name| is_named(args, name)) {
            return true;
        }

        // `SORT` can read the keys that its patterns describe.
        let is_renamed = super::original_name(renames, &args[0]).is_some();
        let Some(command) = commands::find(args).filter(|_| !is_renamed) else { return false };
        if command.keys.is_empty() || command.routing == Routing::Script || command.name == "sort" {
            return false;
        }

        for key in commands::keys_of(command, args) {
            self.hashes.insert(self.hasher.hash_one(key));
        }
        true
    }
}
