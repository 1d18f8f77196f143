//! Control API routes for peer certificates, and for the join tokens with which new nodes obtain them.

use super::error::{Failure, Json};
use super::routes::Routes;
use super::{ApiResult, ClusterState, wrap};
use axum::extract::State;
use dcache_protocol::Role;
use dcache_protocol::control::List;
use dcache_protocol::tls::{CertificateStatus, JoinToken, JoinTokenRequest, JoinTokenStatus};
use std::time::Duration;

/// Maximum lifetime of a join token.
const TOKEN_LASTS_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

pub fn routes() -> Routes {
    Routes::default()
        .get(Role::View, "/v1/certificates", certificate_list)
        .post(Role::Admin, "/v1/certificates/rotate", "certificate.rotate", certificate_rotate)
        // Admin only, because anyone with a join token can obtain the cluster key.
        .post(Role::Admin, "/v1/join-tokens", "token.join", token_create)
        .get(Role::Admin, "/v1/join-tokens", token_list)
}

/// Lists the cluster's certificates.
async fn certificate_list(State(cluster): ClusterState) -> ApiResult<List<CertificateStatus>> {
    wrap("CertificateList", List { items: cluster.certificates().await })
}

/// Issues new peer certificates to the nodes.
async fn certificate_rotate(State(cluster): ClusterState) -> ApiResult<List<CertificateStatus>> {
    let items = super::run_to_completion(Box::pin(async move { cluster.rotate_certificates().await })).await?;
    wrap("CertificateList", List { items })
}

/// Lists the join tokens that are still valid, without their secrets.
async fn token_list(State(cluster): ClusterState) -> ApiResult<List<JoinTokenStatus>> {
    let metadata = cluster.metadata();
    let now = dcache_node_io::sys::process::unix_ms();
    let items = metadata.tokens.iter().filter(|token| !token.is_over(now)).map(|token| JoinTokenStatus {
        id: token.hash.chars().take(8).collect(),
        expires_unix_ms: token.expires_unix_ms,
        uses: token.uses,
        used: token.used,
    });
    wrap("JoinTokenList", List { items: items.collect() })
}

/// Creates a join token for new nodes.
async fn token_create(State(cluster): ClusterState, Json(request): Json<JoinTokenRequest>) -> ApiResult<JoinToken> {
    let lasts = Duration::from_millis(request.lasts_ms);
    if lasts.is_zero() || lasts > TOKEN_LASTS_MAX {
        return Err(Failure::invalid("a join token's lifetime must be greater than zero and at most one year".into()));
    }
    wrap("JoinToken", cluster.create_token(lasts, request.uses).await?)
}
