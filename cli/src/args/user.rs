//! `user`: who may log in, and what each may do.

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;
use dcache_protocol::Role;
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub enum UserVerb {
    /// List the users and their rules
    #[command(visible_alias = "ls")]
    List,
    /// Show one user
    Show(UserName),
    /// Create a user, or change its rules; they are the words of Redis's ACL SETUSER
    Set(UserSet),
    /// Delete a user and end its connections
    Delete(UserDelete),
    /// Give a user a password; it is asked for, or read from stdin
    Passwd(UserPasswd),
    /// Tell whether a user may run a command; nothing is run
    Can(UserCan),
    /// List what users were refused, on all nodes
    Log(UserLog),
    /// Take the users of a Redis server's ACL file, or of the `user` lines of its redis.conf
    Import(UserImport),
    /// Write all users as a Redis server's ACL file, with hashes of their passwords
    Export(UserExportArgs),
}

fn roles() -> impl TypedValueParser<Value = Role> {
    PossibleValuesParser::new(Role::ALL.map(Role::name))
        .map(|name| Role::ALL.into_iter().find(|role| role.name() == name).unwrap_or_default())
}

#[derive(Debug, Args)]
pub struct UserName {
    /// The user's name
    #[arg(add = ArgValueCandidates::new(candidates::users))]
    pub name: String,
}

#[derive(Debug, Args)]
pub struct UserSet {
    /// Show what would change and change nothing
    #[arg(long)]
    pub dry_run: bool,

    /// What the user may do by the control API, as an operator
    #[arg(long, value_name = "ROLE", value_parser = roles())]
    pub role: Option<Role>,

    /// The user's name
    #[arg(add = ArgValueCandidates::new(candidates::users))]
    pub name: String,

    /// Rules, applied in this order: on, off, ~PATTERN of keys, namespace=NAME,…, &PATTERN of channels, +COMMAND, -COMMAND,
    /// +@CATEGORY …
    #[arg(value_name = "RULE", trailing_var_arg = true, allow_hyphen_values = true)]
    pub rules: Vec<String>,
}

#[derive(Debug, Args)]
pub struct UserDelete {
    /// The user's name
    #[arg(add = ArgValueCandidates::new(candidates::users))]
    pub name: String,
}

#[derive(Debug, Args)]
pub struct UserPasswd {
    /// The user's name
    #[arg(add = ArgValueCandidates::new(candidates::users))]
    pub name: String,

    /// Make a password that nobody can guess, and write it to this new file
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub generate: Option<PathBuf>,

    /// Keep the passwords that the user has, so that clients can change over
    #[arg(long)]
    pub add: bool,
}

#[derive(Debug, Args)]
pub struct UserCan {
    /// The user's name
    #[arg(add = ArgValueCandidates::new(candidates::users))]
    pub name: String,

    /// The command and its arguments
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
pub struct UserLog {
    /// Show this user only
    #[arg(long, value_name = "NAME", add = ArgValueCandidates::new(candidates::users))]
    pub of: Option<String>,
}

#[derive(Debug, Args)]
pub struct UserImport {
    /// The file; - for stdin
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: PathBuf,

    /// Show which users would be set and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct UserExportArgs {
    /// The new file, which the user alone can read [default: stdout]
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,
}
