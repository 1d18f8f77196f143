//! Arguments of `dcache user`, which manages users and their permissions.

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;
use dcache_protocol::Role;
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub enum UserVerb {
    /// List users and their ACL rules
    #[command(visible_alias = "ls")]
    List,
    /// Show a user's role and ACL rules
    #[command(aliases = ["get", "describe"])]
    Show(UserName),
    /// Create a user or change its rules, using the syntax of Redis's ACL SETUSER
    #[command(aliases = ["create", "add", "update"])]
    Set(UserSet),
    /// Delete a user and close its connections
    #[command(aliases = ["remove", "rm"])]
    Delete(UserDelete),
    /// Set a user's password from a prompt or from stdin
    Passwd(UserPasswd),
    /// Check whether a user may run a command, without running it
    Can(UserCan),
    /// List denied commands and failed logins from all nodes
    Log(UserLog),
    /// Import users from a Redis or Valkey ACL file, or from a redis.conf
    Import(UserImport),
    /// Export all users as a Redis ACL file, including password hashes
    Export(UserExportArgs),
}

fn roles() -> impl TypedValueParser<Value = Role> {
    PossibleValuesParser::new(Role::ALL.map(Role::name))
        .map(|name| Role::ALL.into_iter().find(|role| role.name() == name).unwrap_or_default())
}

#[derive(Debug, Args)]
pub struct UserName {
    /// Name of the user
    #[arg(add = ArgValueCandidates::new(candidates::users))]
    pub name: String,
}

#[derive(Debug, Args)]
pub struct UserSet {
    /// Show what would change without making changes
    #[arg(long)]
    pub dry_run: bool,

    /// Role that sets the user's permissions in the control API
    #[arg(long, value_name = "ROLE", value_parser = roles())]
    pub role: Option<Role>,

    /// Name of the user
    #[arg(add = ArgValueCandidates::new(candidates::users))]
    pub name: String,

    /// ACL rules, applied in order: on, off, ~PATTERN for keys, namespace=NAME,…, &PATTERN for channels, +COMMAND,
    /// -COMMAND, +@CATEGORY …
    #[arg(value_name = "RULE")]
    pub rules: Vec<String>,
}

#[derive(Debug, Args)]
pub struct UserDelete {
    /// Name of the user
    #[arg(add = ArgValueCandidates::new(candidates::users))]
    pub name: String,
}

#[derive(Debug, Args)]
pub struct UserPasswd {
    /// Name of the user
    #[arg(add = ArgValueCandidates::new(candidates::users))]
    pub name: String,

    /// Generate a strong random password and write it to this new file
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub generate: Option<PathBuf>,

    /// Keep the user's existing passwords, so that clients can switch to the new one gradually
    #[arg(long)]
    pub add: bool,
}

#[derive(Debug, Args)]
pub struct UserCan {
    /// Name of the user
    #[arg(add = ArgValueCandidates::new(candidates::users))]
    pub name: String,

    /// Command to check, with its arguments
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
pub struct UserLog {
    /// Show only entries for this user
    #[arg(long, value_name = "NAME", add = ArgValueCandidates::new(candidates::users))]
    pub of: Option<String>,
}

#[derive(Debug, Args)]
pub struct UserImport {
    /// File to import, or - for stdin
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: PathBuf,

    /// Show which users would be imported without making changes
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct UserExportArgs {
    /// Output file, readable only by you [default: stdout]
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,
}
