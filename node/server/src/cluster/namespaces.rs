//! Reviews and commits changes of the namespaces and the pin rules.
//!
//! Every such request of the control API takes this path. A change is tried on a copy of the metadata, and is refused if
//! keys would be relocated, would not fit, or would lose a protection that the request neither sets nor accepts.

pub mod backfill;
pub mod defaults;
mod fit;
mod key_moves;
pub mod persistence;
pub mod pin_fence;

use crate::cluster::Cluster;
use dcache_cluster::health::namespaces::shape;
use dcache_cluster::metadata::{ChangeRefused, Command, Metadata, PinFence};
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::namespace::{NamespaceChange, Protection, ProtectionLoss};
use dcache_protocol::{Epoch, NodeId};
use key_moves::Census;
use std::sync::Arc;

/// The consequences of a change that may be made.
#[derive(Debug, Default)]
pub struct Review {
    /// The protections that keys would lose, although the change does not set the weaker values.
    pub losses: Vec<ProtectionLoss>,
    /// The warnings for the operator.
    pub warnings: Vec<String>,
}

impl Review {
    /// Fails unless every loss is `accepted`.
    pub fn require_accepted(&self, accepted: &[Protection]) -> Result<(), ApiError> {
        let refused: Vec<_> = self.losses.iter().filter(|loss| !accepted.contains(&loss.protection)).collect();
        if refused.is_empty() {
            return Ok(());
        }

        let mut names: Vec<&str> = self.losses.iter().map(|loss| loss.protection.name()).collect();
        names.sort_unstable();
        names.dedup();

        Err(ApiError {
            code: ErrorCode::LossNotAccepted,
            message: "keys would lose protection that the request does not mention".into(),
            why: Some(refused.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")),
            hints: vec![format!("state the settings, or accept the loss with acceptLoss={}", names.join(","))],
        })
    }
}

/// Returns the metadata after `command`, assuming that `node` has raised any fence that the command needs.
pub fn preview(metadata: &Metadata, command: &Command, node: NodeId) -> Result<Metadata, ChangeRefused> {
    let mut after = metadata.clone();
    after.pin_fence = metadata.pinning_after(command).map(|pinning| PinFence { node, pinning });

    match after.apply(command, 0) {
        Ok(_) | Err(ChangeRefused::NoChange) => Ok(after),
        Err(refusal) => Err(refusal),
    }
}

impl Cluster {
    /// Checks the change from `before` to `after` against the cluster and its keys.
    pub async fn review_namespaces(
        self: &Arc<Cluster>,
        before: &Metadata,
        after: &Metadata,
    ) -> Result<Review, ApiError> {
        let mut review = Review { warnings: check_settings(before, after)?, ..Review::default() };
        let change = NamespaceChange { before: &before.namespaces, after: &after.namespaces };
        let mut census = Census::new(self, before, after);

        if before.pinning() != after.pinning() {
            pin_fence::require_support(before)?;
            census.require_no_relocated_keys().await?;
        }
        backfill::require_support(change, before)?;
        fit::check(self, change, before.replica_count(), &mut census).await?;

        for loss in change.unnamed_losses() {
            match loss.from == loss.to || census.may_move(&loss.from, &loss.to).await {
                true => review.losses.push(loss),
                false => review.warnings.push(format!("{loss}; no such keys exist now")),
            }
        }
        Ok(review)
    }

    /// Proposes a reviewed `command` that leads to `after`, behind a fence if it changes the pins.
    pub async fn propose_reviewed(
        self: &Arc<Cluster>,
        command: Command,
        after: Metadata,
    ) -> Result<Result<Epoch, ChangeRefused>, ApiError> {
        match self.metadata().pinning() == after.pinning() {
            true => self.propose(command).await,
            false => pin_fence::propose(self, command, after).await,
        }
    }
}

/// Checks the namespaces that change against the cluster's shape, and returns their warnings.
fn check_settings(before: &Metadata, after: &Metadata) -> Result<Vec<String>, ApiError> {
    let shape = shape(before);
    let mut warnings = Vec::new();

    for (name, spec) in &after.namespaces {
        let old = before.namespaces.get(name);
        if old == Some(spec) {
            continue;
        }

        spec.check_fit(old, shape).map_err(|message| error(ErrorCode::Invalid, message, None))?;
        warnings.extend(spec.warnings(old, shape).iter().map(|warning| format!("namespace {name}: {warning}")));
    }
    Ok(warnings)
}

fn error(code: ErrorCode, message: String, hint: Option<&str>) -> ApiError {
    ApiError { code, message, why: None, hints: hint.into_iter().map(String::from).collect() }
}
