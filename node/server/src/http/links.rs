//! Certificates by which nodes know each other, and tokens with which new ones get theirs, over the control API.

use super::error::{Failure, Json};
use super::routes::Routes;
use super::{ApiResult, ClusterState, wrap};
use crate::cluster::internal;
use axum::extract::State;
use dcache_protocol::Role;
use dcache_protocol::control::List;
use dcache_protocol::tls::{CertificateStatus, JoinToken, JoinTokenRequest};
use std::time::Duration;

/// Longest time that a token may be good for.
const TOKEN_LASTS_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

pub fn routes() -> Routes {
    Routes::default()
        .get(Role::View, "/v1/certificates", certificate_list)
        .post(Role::Admin, "/v1/certificates/rotate", "certificate.rotate", certificate_rotate)
        // Whoever has one can get the cluster's key.
        .post(Role::Admin, "/v1/join-tokens", "token.join", token_create)
}

async fn certificate_list(State(cluster): ClusterState) -> ApiResult<List<CertificateStatus>> {
    wrap("CertificateList", List { items: cluster.certificates().await })
}

async fn certificate_rotate(State(cluster): ClusterState) -> ApiResult<List<CertificateStatus>> {
    // In a task of its own: a caller that hangs up must not stop it half-way.
    let rotating = tokio::spawn(async move { cluster.rotate_certificates().await });
    let items = rotating.await.map_err(|error| internal(error.to_string()))??;
    wrap("CertificateList", List { items })
}

async fn token_create(State(cluster): ClusterState, Json(request): Json<JoinTokenRequest>) -> ApiResult<JoinToken> {
    let lasts = Duration::from_millis(request.lasts_ms);
    if lasts.is_zero() || lasts > TOKEN_LASTS_MAX {
        return Err(Failure::invalid("a token is good for at least a moment, and for a year at most".into()));
    }
    wrap("JoinToken", cluster.create_token(lasts, request.uses).await?)
}
