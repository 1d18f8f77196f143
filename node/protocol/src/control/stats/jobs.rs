//! The outcome of a node's recurring background jobs.

use serde::{Deserialize, Serialize};

/// A recurring background job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Job {
    /// Writes partitions to the data directory periodically.
    Persist,
    /// Starts scheduled snapshots. Runs on the leader.
    SnapshotStart,
    /// Maintains the voters and rebuilds lost replicas. Runs on the leader.
    Repair,
    /// Keeps `node.json` up to date.
    NodeFile,
    /// Renews the certificate for peer connections.
    PeerCertificate,
    /// Reloads the certificate files of the client and control API ports.
    TlsReload,
    /// Sends metrics to the OpenTelemetry collector.
    OtlpExport,
}

impl Job {
    /// Returns the job's name in reports and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Job::Persist => "persist",
            Job::SnapshotStart => "snapshot-start",
            Job::Repair => "repair",
            Job::NodeFile => "node-file",
            Job::PeerCertificate => "peer-certificate",
            Job::TlsReload => "tls-reload",
            Job::OtlpExport => "otlp-export",
        }
    }
}

/// The status of a background job that has run since the process started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct JobStatus {
    /// The job's name. See [`Job::name`].
    pub name: String,
    /// Time of the last successful run in Unix milliseconds, or `None` if no run has succeeded.
    pub last_success_unix_ms: Option<u64>,
    /// The reason why the latest run failed, or `None` if it succeeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
