//! `login`, `logout` and `token`: passwords that the cluster makes, with an end.

use clap::{Args, Subcommand, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;
use dcache_app::flags::value::duration;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Args)]
pub struct LoginArgs {
    /// How long the login is good, as 30m, 12h or 7d
    #[arg(long = "for", value_name = "DUR", default_value = "12h", value_parser = duration)]
    pub life: Duration,
}

#[derive(Debug, Subcommand)]
pub enum TokenVerb {
    /// Make a token: a password for a program, shown once
    Create(TokenCreate),
    /// List tokens; an admin sees those of all users
    #[command(visible_alias = "ls")]
    List,
    /// Delete a token, which lets nobody in from then on
    #[command(visible_alias = "rm")]
    Delete(TokenId),
}

#[derive(Debug, Args)]
pub struct TokenCreate {
    /// What it is for, in your words
    pub name: String,

    /// User whom it lets in [default: yourself]
    #[arg(long, value_name = "NAME", add = ArgValueCandidates::new(candidates::users))]
    pub owner: Option<String>,

    /// How long the token is good, at most 366d
    #[arg(long = "for", value_name = "DUR", default_value = "90d", value_parser = duration)]
    pub life: Duration,

    /// Write the token to this new file, which you alone can read, and do not show it
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub out: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct TokenId {
    /// The token's id, as `dcache token list` shows it
    pub id: String,
}
