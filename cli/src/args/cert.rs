//! Arguments of `dcache cert`, which manages the certificates for mutual TLS between nodes.

use super::operation::WaitFlags;
use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum Cert {
    /// List each node's peer and client-facing certificates, with their expiry times
    #[command(visible_alias = "ls")]
    List,
    /// Renew every node's certificate now; open peer connections are not interrupted
    Rotate(CertRotate),
}

#[derive(Debug, Args)]
pub struct CertRotate {
    /// Also rotate the cluster CA and its key; certificates from the old CA stop working
    #[arg(long)]
    pub root: bool,

    #[command(flatten)]
    pub wait: WaitFlags,
}
