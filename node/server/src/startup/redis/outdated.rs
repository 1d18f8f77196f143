//! Renames those of Redis's files that the node has superseded and does not keep current.
//!
//! A backup job that still copies such a file would succeed with old keys. After the rename, it fails. Only files that the
//! node has imported or written are renamed, because any other may belong to a server that is still running.

use super::Record;
use super::source::RedisFiles;
use crate::config::redis::RedisConfig;
use anyhow::Context as _;
use dcache_base::disk::{Disk, LocalDisk};
use std::fs;
use std::path::{Path, PathBuf};

/// The files that receive no further writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Outdated {
    pub dump: bool,
    pub log: bool,
    /// Whether the node has joined a cluster, so that it will not load the dump again even if it saves nothing.
    pub is_member: bool,
}

impl Outdated {
    /// Renames the files, and removes them from the record. A file that returns under its old name is then a backup.
    pub fn set_aside(self, redis: &RedisConfig, data_dir: &Path) -> anyhow::Result<()> {
        if !(self.dump || self.log) || !Record::exists(data_dir) {
            return Ok(());
        }

        let current = RedisFiles::read(redis, data_dir)?;
        Record::update(data_dir, |record| {
            let is_newer = record.newer_dump.as_ref().is_some_and(|newer| newer.is_among(&current));
            let Some(known) = &mut record.redis_files else { return Ok(()) };

            if self.log && !current.log().is_empty() && current.has_log(known.log()) {
                log_paths(redis).try_for_each(|path| rename(&path))?;
                known.forget_log();
            }

            let is_superseded = self.is_member || record.is_imported;
            if self.dump && is_superseded && (is_newer || current.has_dump_of(known)) {
                redis.path("dbfilename").iter().try_for_each(|path| rename(path))?;
                known.forget_dump();
            }
            Ok(())
        })?
    }
}

/// Returns the paths without which Redis finds no append-only files.
fn log_paths(redis: &RedisConfig) -> impl Iterator<Item = PathBuf> {
    let multi_part = redis.manifest().filter(|path| path.exists()).map(|manifest| match manifest.parent() {
        Some(dir) if count_manifests(dir) == 1 => dir.to_path_buf(),
        // Several servers share the directory.
        _ => manifest,
    });

    multi_part.into_iter().chain(redis.path("appendfilename").filter(|path| path.is_file()))
}

fn count_manifests(dir: &Path) -> usize {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.path().extension().is_some_and(|extension| extension == "manifest")).count()
}

/// Renames `path` without replacing a file that was renamed earlier.
fn rename(path: &Path) -> anyhow::Result<()> {
    let mut target = path.with_added_extension("outdated");
    let mut number = 1;
    while target.symlink_metadata().is_ok() {
        number += 1;
        target = path.with_added_extension(format!("outdated-{number}"));
    }

    LocalDisk.rename_durably(path, &target).with_context(|| format!("cannot rename {}", path.display()))?;
    tracing::warn!(
        "renamed {} to {}, because it is no longer updated; change any backup job that copies it",
        path.display(),
        target.display()
    );
    Ok(())
}
