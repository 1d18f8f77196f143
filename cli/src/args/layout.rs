//! Arguments of `dcache cluster replicas` and `dcache cluster zone`.

use super::operation::StartFlags;
use clap::Args;
use clap_complete::engine::ArgValueCandidates;
use dcache_app::candidates;
use dcache_protocol::namespace::REPLICAS_MAX;

#[derive(Debug, Args)]
pub struct ClusterReplicas {
    /// Number of replicas per partition besides the primary, 0 to 4
    #[arg(value_parser = clap::value_parser!(u8).range(0..=i64::from(REPLICAS_MAX)))]
    pub count: u8,

    #[command(flatten)]
    pub start: StartFlags,
}

#[derive(Debug, Args)]
pub struct ClusterZone {
    /// Node whose zone changes
    #[arg(add = ArgValueCandidates::new(candidates::nodes))]
    pub node: String,

    /// New availability zone
    pub zone: String,

    #[command(flatten)]
    pub start: StartFlags,
}
