//! Arguments of `dcache login` and `dcache token`, which issue expiring tokens.

use clap::{Args, Subcommand, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;
use dcache_app::flags::value::duration;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Validity period of the login, such as 30m, 12h or 7d
    #[arg(long = "for", value_name = "DUR", default_value = "12h", value_parser = duration)]
    pub life: Duration,
}

#[derive(Debug, Subcommand)]
pub enum TokenVerb {
    /// Create an API token; it is shown only once
    Create(TokenCreate),
    /// List your tokens, or all users' tokens if you are an admin
    #[command(visible_alias = "ls")]
    List,
    /// Revoke a token
    #[command(visible_alias = "rm")]
    #[command(aliases = ["remove", "revoke"])]
    Delete(TokenId),
}

#[derive(Debug, Args)]
pub struct TokenCreate {
    /// Name that describes the token's purpose
    pub name: String,

    /// User that the token authenticates as [default: the current user]
    #[arg(long, value_name = "NAME", add = ArgValueCandidates::new(candidates::users))]
    pub owner: Option<String>,

    /// Validity period of the token, up to 366d
    #[arg(long = "for", value_name = "DUR", default_value = "90d", value_parser = duration)]
    pub life: Duration,

    /// Write the token to this new file, readable only by you, instead of printing it
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub out: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct TokenId {
    /// Token id, as shown by `dcache token list`
    pub id: String,
}
