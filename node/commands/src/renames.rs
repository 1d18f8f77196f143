//! The command names that a node's `rename-command` directives have changed.
//!
//! Renames apply where a request enters the node: in a client's session and in `redis.call`. From there on, the request
//! carries the command's original name, so queued transactions, other nodes and the node's own requests are unaffected.
//! As in Redis, ACL rules, stats and error messages use the original names too.

use super::{COMMANDS, Command, differences, find_in, lookup, misfit_of, unknown_command};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use std::fmt;

/// The differences between the names that clients use and those of the command table.
#[derive(Clone, Default)]
pub struct Renames {
    /// Each changed name, with the command that it now calls, if any.
    names: Vec<(String, Option<&'static Command>)>,
}

/// The reason that a command cannot be renamed. The messages omit both names, because a new name is a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenameError {
    /// No command has the old name.
    NoSuchCommand,
    /// Another command has the new name.
    NameInUse,
}

impl fmt::Display for RenameError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RenameError::NoSuchCommand => "there is no such command, or an earlier line has renamed it",
            RenameError::NameInUse => "another command already has the new name",
        })
    }
}

impl Renames {
    /// Renames the command that is currently called `from`, or disables it if `to` is empty.
    pub fn rename(&mut self, from: &str, to: &str) -> Result<(), RenameError> {
        let command = self.lookup(from.as_bytes());
        if command.is_none() && differences::why_absent(&from.to_ascii_lowercase()).is_none() {
            return Err(RenameError::NoSuchCommand);
        }
        if !to.eq_ignore_ascii_case(from) && self.lookup(to.as_bytes()).is_some() {
            return Err(RenameError::NameInUse);
        }

        self.set(from, None);
        if !to.is_empty() {
            self.set(to, command);
        }
        Ok(())
    }

    /// Returns whether every command has its original name.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Returns whether the command with the original name `name` has been renamed or disabled.
    pub fn hides(&self, name: &[u8]) -> bool {
        self.lookup(name).is_none_or(|command| command.name_instead_of(name).is_some())
    }

    /// Returns whether a command has a new name, as opposed to none.
    pub fn has_new_names(&self) -> bool {
        self.names.iter().any(|(_, command)| command.is_some())
    }

    /// Looks up a top-level command by the case-insensitive name that clients use.
    pub fn lookup(&self, name: &[u8]) -> Option<&'static Command> {
        match self.names.iter().find(|(changed, _)| changed.as_bytes().eq_ignore_ascii_case(name)) {
            Some((_, command)) => *command,
            None => lookup(name),
        }
    }

    /// Like [`super::find`], for a request that uses the clients' names.
    pub fn find(&self, args: Args<'_>) -> Option<&'static Command> {
        find_in(self.lookup(args.get(0)?)?, args)
    }

    /// Like [`super::resolve`], for a request that uses the clients' names.
    pub fn resolve(&self, args: Args<'_>) -> Result<&'static Command, WireError> {
        let command = self.lookup(args.get(0).unwrap_or_default()).ok_or_else(|| unknown_command(args))?;
        find_in(command, args).ok_or_else(|| misfit_of(command, args))
    }

    /// Returns the commands and subcommands that clients can call by some name.
    pub fn enabled(&self) -> impl Iterator<Item = &'static Command> {
        COMMANDS.iter().filter(|command| {
            let name = command.top_level_name();
            let is_same = |found: Option<&Command>| found.is_some_and(|found| found.name == name);

            is_same(self.lookup(name.as_bytes())) || self.names.iter().any(|(_, renamed)| is_same(*renamed))
        })
    }

    fn set(&mut self, name: &str, command: Option<&'static Command>) {
        self.names.retain(|(changed, _)| !changed.eq_ignore_ascii_case(name));
        self.names.push((name.into(), command));
    }
}

impl fmt::Debug for Renames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Renames").finish_non_exhaustive()
    }
}

impl Command {
    /// Returns the original name of this command, or of its container if it is a subcommand.
    fn top_level_name(&self) -> &'static str {
        self.container().unwrap_or(self.name)
    }

    /// Returns the original name that must replace `called`, the first argument of a request for this command. Returns
    /// `None` if `called` is that name.
    pub fn name_instead_of(&self, called: &[u8]) -> Option<&'static str> {
        Some(self.top_level_name()).filter(|name| !name.as_bytes().eq_ignore_ascii_case(called))
    }
}
