//! Arguments of `dcache context`, which manages the named clusters in the config file.

use clap::{Args, Subcommand, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;

#[derive(Debug, Subcommand)]
pub enum ContextVerb {
    /// List contexts; * marks the selected one
    #[command(visible_alias = "ls")]
    List,
    /// Show a context
    #[command(aliases = ["get", "describe"])]
    Show(ContextMaybeName),
    /// Add a context
    #[command(aliases = ["create"])]
    Add(ContextAdd),
    /// Select a context
    Use(ContextName),
    /// Rename a context
    Rename(ContextRename),
    /// Remove a context without affecting its cluster
    #[command(visible_alias = "rm")]
    #[command(aliases = ["delete"])]
    Remove(ContextName),
    /// Test the connection to each endpoint of a context
    Test(ContextMaybeName),
}

#[derive(Debug, Args)]
pub struct ContextName {
    /// Name of the context
    #[arg(add = ArgValueCandidates::new(candidates::contexts))]
    pub name: String,
}

#[derive(Debug, Args)]
pub struct ContextMaybeName {
    /// Name of the context [default: the context in use]
    #[arg(add = ArgValueCandidates::new(candidates::contexts))]
    pub name: Option<String>,
}

#[derive(Debug, Args)]
pub struct ContextAdd {
    /// Name of the new context
    pub name: String,

    /// Control API addresses of one or more of the cluster's nodes
    #[arg(id = "doors", value_name = "HOST:PORT", required = true, value_hint = ValueHint::Hostname)]
    pub endpoints: Vec<String>,

    /// Require the context's name as confirmation for dangerous commands
    #[arg(long)]
    pub protected: bool,

    /// Enable tab completion of key names, which scans the cluster
    #[arg(long)]
    pub complete_keys: bool,

    /// Log in with the token printed by this shell command
    #[arg(long, value_name = "COMMAND", value_hint = ValueHint::CommandString)]
    pub token_command: Option<String>,

    /// Also select the new context
    #[arg(long = "use")]
    pub select: bool,
}

#[derive(Debug, Args)]
pub struct ContextRename {
    /// Current name of the context
    #[arg(add = ArgValueCandidates::new(candidates::contexts))]
    pub name: String,

    /// New name
    pub new_name: String,
}
