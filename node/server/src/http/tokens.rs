//! Control API routes for API tokens. Users can create, list and delete their own tokens, and admins can manage any
//! user's.

use super::access::{AccessSubject, Operator};
use super::error::{Failure, Json, Path};
use super::routes::Routes;
use super::{ApiResult, ClusterState, commit, wrap};
use axum::extract::{Extension, State};
use dcache_cluster::metadata::Command;
use dcache_cluster::metadata::users::find;
use dcache_node_io::sys::process::unix_ms;
use dcache_protocol::Role;
use dcache_protocol::control::{ErrorCode, List, NewToken, TokenRequest, TokenStatus};
use dcache_protocol::token::{LIFE_MS, LIFE_MS_MAX, RANDOM_BYTES, Token, check_name, id_in, text_of};
use dcache_protocol::user::{DEFAULT_USER, hash_password};

pub fn routes() -> Routes {
    Routes::default()
        .get(Role::None, "/v1/tokens", token_list)
        .post(Role::None, "/v1/tokens", "token.create", token_make)
        .delete(Role::None, "/v1/tokens/{id}", "token.delete", token_delete)
}

impl Operator {
    fn may_have_tokens_of(&self, user: &str) -> bool {
        self.role == Role::Admin || self.user.as_deref() == Some(user)
    }
}

fn status(user: &str, token: &Token) -> TokenStatus {
    TokenStatus {
        id: token.id.clone(),
        name: token.name.clone(),
        user: user.into(),
        made_unix_ms: token.made_unix_ms,
        ends_unix_ms: token.ends_unix_ms,
    }
}

/// Lists the caller's API tokens. An admin sees those of all users.
async fn token_list(
    State(cluster): ClusterState,
    Extension(operator): Extension<Operator>,
) -> ApiResult<List<TokenStatus>> {
    let metadata = cluster.metadata();
    let now = unix_ms();
    let users = metadata.users.iter().filter(|(name, _)| operator.may_have_tokens_of(name));
    let all = users.flat_map(|(name, account)| account.tokens.iter().map(move |token| (name, token)));
    let items = all.filter(|(_, token)| !token.is_over(now)).map(|(name, token)| status(name, token)).collect();
    wrap("TokenList", List { items })
}

/// Creates an API token. Creating one for another user requires the `admin` role.
async fn token_make(
    State(cluster): ClusterState,
    Extension(operator): Extension<Operator>,
    Extension(subject): Extension<AccessSubject>,
    Json(request): Json<TokenRequest>,
) -> ApiResult<NewToken> {
    let user = request.user.or_else(|| operator.user.as_deref().map(str::to_owned));
    let user = user.unwrap_or_else(|| DEFAULT_USER.to_owned());
    subject.is(&user);

    let forbidden = |message: String, hint: String| Failure::new(ErrorCode::Forbidden, message).hint(hint);
    if !operator.may_have_tokens_of(&user) {
        let message =
            format!("creating a token for another user requires the admin role, but your role is {}", operator.role);
        return Err(forbidden(message, "omit the user to create a token for yourself".into()));
    }
    if operator.is_by_token && operator.role != Role::Admin {
        // A stolen token must not be able to create its own successor.
        let hint = format!("log in with the password: --user {user} --password-file FILE");
        return Err(forbidden("only an admin's token can be used to create other tokens".into(), hint));
    }

    check_name(&request.name).map_err(Failure::invalid)?;
    let life = request.life_ms.unwrap_or(LIFE_MS);
    if !(1..=LIFE_MS_MAX).contains(&life) {
        return Err(Failure::invalid("a token's lifetime must be greater than zero and at most 366 days".into()));
    }

    let account = find(&cluster.metadata().users, &user);
    let account = account.ok_or_else(|| Failure::new(ErrorCode::NotFound, format!("no user named {user:?}")))?;
    if account.rules.is_open || !account.rules.is_on {
        let why = if account.rules.is_open { "has no password, so no token is needed" } else { "is disabled" };
        let hint = if account.rules.is_open {
            format!("dcache user passwd {user}")
        } else {
            format!("dcache user set {user} on")
        };
        return Err(Failure::invalid(format!("user {user} {why}")).hint(hint));
    }

    let mut random = [0; RANDOM_BYTES];
    rand::fill(&mut random);
    let text = text_of(&random);
    let now = unix_ms();
    let token = Token {
        id: id_in(text.as_bytes()).unwrap_or_default().to_owned(),
        name: request.name,
        hash: hash_password(text.as_bytes()),
        made_unix_ms: now,
        ends_unix_ms: now + life,
    };

    let status = status(&user, &token);
    commit(&cluster, Command::AddToken { user, token }).await?;
    wrap("NewToken", NewToken { status, token: text })
}

/// Revokes an API token. Revoking another user's requires the `admin` role.
async fn token_delete(
    State(cluster): ClusterState,
    Extension(operator): Extension<Operator>,
    Path(id): Path<String>,
) -> ApiResult<TokenStatus> {
    let metadata = cluster.metadata();
    let mut users = metadata.users.iter().filter(|(name, _)| operator.may_have_tokens_of(name));
    let found = users.find_map(|(name, account)| {
        account.tokens.iter().find(|token| token.id == id).map(|token| status(name, token))
    });
    let missing = || {
        Failure::new(ErrorCode::NotFound, format!("token {id:?} not found"))
            .hint("list the tokens: dcache token list".into())
    };
    let status = found.ok_or_else(missing)?;

    commit(&cluster, Command::DeleteToken { id }).await?;
    wrap("Token", status)
}
