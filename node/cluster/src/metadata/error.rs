//! The reasons for refusing a metadata command.

use dcache_protocol::operation::{OperationId, OperationKind, OperationState};
use dcache_protocol::{Epoch, NodeId};
use serde::{Deserialize, Serialize};

/// The reason why a command changed nothing. It is part of the replicated result, so it must be deterministic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeRefused {
    /// The cluster has already been formed.
    #[error("the cluster is already formed")]
    AlreadyFormed,
    /// Another node that is up has this name.
    #[error("node name {0:?} is already used by another node")]
    NameInUse(String),
    /// No namespace has this name.
    #[error("no namespace named {0:?}")]
    NoSuchNamespace(String),
    /// The command is invalid for the given reason.
    #[error("{0}")]
    Invalid(String),
    /// The command requires a protocol level that some nodes do not support.
    #[error("{0}")]
    TooEarly(String),
    /// The command conflicts with an operation in progress.
    #[error("{kind} {id} is in progress")]
    OperationRuns {
        /// The ID of the operation in progress.
        id: OperationId,
        /// The kind of the operation in progress.
        kind: OperationKind,
    },
    /// The topology has changed since the plan was made.
    #[error("the plan was made for the topology of epoch {}, which changed at epoch {}", planned.0, now.0)]
    Stale {
        /// The topology epoch that the plan was made for.
        planned: Epoch,
        /// The current topology epoch.
        now: Epoch,
    },
    /// The settings have changed since the request was prepared.
    #[error("the settings were changed concurrently: expected revision {planned}, found {now}")]
    StaleSettings {
        /// The expected revision.
        planned: u64,
        /// The current revision.
        now: u64,
    },
    /// Another change of the pins is being checked, or the check of this one was interrupted.
    #[error("the pins were not changed, because another change or a failure interrupted the check; try again")]
    PinsChanging,
    /// No operation has this ID.
    #[error("operation {0} does not exist")]
    NoSuchOperation(OperationId),
    /// The operation has ended or is being cancelled, so the step does not apply.
    #[error("operation {id} is {state}")]
    OperationOver {
        /// The operation's ID.
        id: OperationId,
        /// The operation's current state.
        state: OperationState,
    },
    /// No node has this ID, or the node now runs a different process.
    #[error("node {0} does not exist")]
    NoSuchNode(NodeId),
    /// Removing the node would lose data.
    #[error("{name} is the last in-sync holder of {}", dcache_protocol::text::counted(.partitions, "partition"))]
    #[serde(rename = "LastCopies")]
    LastReplicas {
        /// The node's name.
        name: String,
        /// The number of partitions that would be lost.
        partitions: u64,
    },
    /// The metadata is already in the requested state, or every change in the command is stale.
    #[error("nothing to change")]
    NoChange,
}

/// Treats `NoChange` as success, because duplicates within one command are harmless.
pub(super) fn changed_or_so(result: Result<(), ChangeRefused>) -> Result<(), ChangeRefused> {
    match result {
        Err(ChangeRefused::NoChange) => Ok(()),
        other => other,
    }
}
