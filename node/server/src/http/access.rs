//! Authentication and authorization for the control API.
//!
//! - While no password is set, local callers have full access without logging in. Remote callers must log in, unless
//!   the node runs with `--allow-anonymous`.
//! - A node that replaces Redis serves local callers only if they have its account token, or log in.
//! - Once the `default` user has a password, every caller must log in, with a password, a token or a client
//!   certificate, as a user whose role allows the route.
//! - Requests from the pages of other web sites are rejected; see `origin.rs`.
//! - `rename-command` closes the equivalent routes; see `access/renamed.rs`.

mod renamed;

use super::error::Failure;
use super::routes::HttpRoute;
use super::{change_events, origin};
use crate::cluster::Cluster;
use axum::extract::{Query, Request};
use axum::http::{HeaderMap, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use dcache_node_io::state::protected_mode::{self, NO_PASSWORD};
use dcache_node_io::sys::process;
use dcache_node_io::telemetry::audit::{Audit, AuditEvent};
use dcache_protocol::Role;
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::encoding::from_base64;
use dcache_protocol::user::PASSWORD_BYTES_MAX;
use dcache_state::access::LoginAttempt;
use dcache_state::access::permissions::Permissions;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Delay before responding to a rejected token or a malformed `Authorization` header.
const WRONG_TOKEN_DELAY: Duration = Duration::from_millis(100);

/// The route that forms a cluster.
pub const FORMS_A_CLUSTER: &str = "/v1/cluster/init";

/// The client of an HTTP connection. It is attached to each request as an extension.
#[derive(Clone)]
pub struct Caller {
    pub cluster: Arc<Cluster>,
    pub remote: SocketAddr,
    pub is_encrypted: bool,
    /// The common name in the client's certificate, which a trusted CA has signed.
    pub certified_name: Option<Arc<str>>,
    /// The user who last logged in on this connection.
    pub known: Arc<Mutex<Option<String>>>,
    /// Whether the client is on another machine.
    pub is_remote: bool,
    /// The node's own host names.
    pub host_names: Arc<[String]>,
}

/// The identity and role with which a request runs. Handlers receive it as an extension.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operator {
    /// The authenticated user. `None` if no login was required or the node's admin token was used.
    pub user: Option<Arc<str>>,
    pub role: Role,
    /// Whether the caller authenticated with a token instead of a password.
    pub is_by_token: bool,
}

/// The credentials in a request's `Authorization` header.
#[derive(Debug, PartialEq, Eq)]
enum Credentials {
    Nothing,
    Password {
        user: String,
        password: Vec<u8>,
    },
    Token(Vec<u8>),
    /// The header is malformed or uses an unsupported scheme.
    Unclear,
}

/// The reason that a request is not authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
enum NoLogin {
    NotTried,
    /// A page of this origin sent the request. No credentials can make up for that, because browsers add them.
    ForeignOrigin(String),
    /// The caller would need no login if it had not addressed the node by this name.
    ForeignHost(String),
    Wrong {
        user: Option<String>,
        why: String,
    },
}

/// The audit log target of a request whose path does not name one. Handlers receive it as an extension and fill it in.
#[derive(Clone, Debug, Default)]
pub struct AccessSubject(Arc<OnceLock<String>>);

impl AccessSubject {
    pub fn is(&self, what: impl Into<String>) {
        // Only the first call sets the value.
        let _ = self.0.set(what.into());
    }
}

/// Middleware that runs the handler only if the caller has at least the role `needs`. Records changes and denials in
/// the audit log.
pub async fn guard(route: HttpRoute, needs: Role, mut request: Request, next: Next) -> Response {
    let Some(caller) = request.extensions().get::<Caller>().cloned() else {
        return Failure::new(ErrorCode::Internal, "the request has no caller information".into()).into_response();
    };
    let named = named_in(route.path, request.uri().path());
    let refused = |event: &str, reason| AuditEvent {
        target: Some(format!("{} {}", route.method, route.path)),
        result: "refused",
        reason: Some(reason),
        ..caller.event(event)
    };
    let identity = caller.identify(route, request.headers(), request.uri());
    let delay = caller.login_delay(shown(request.headers()), &identity);
    let throttle = async {
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
    };

    let (refusal, event) = match identity {
        Ok(operator)
            if operator.role >= needs
                && !operator.has_admin_token()
                && let Some(command) =
                    renamed::renamed_equivalent(route, &caller.cluster.shared.core.config().renames) =>
        {
            let event = AuditEvent { user: operator.name(), ..refused("refused", format!("{command} is renamed")) };
            (caller.renamed(command), event)
        }
        Ok(operator) if operator.role >= needs => {
            caller.note_login(&operator);
            throttle.await;

            let subject = AccessSubject::default();
            let who = operator.clone();
            request.extensions_mut().insert(operator);
            request.extensions_mut().insert(subject.clone());
            let response = next.run(request).await;
            if let Some(event) = route.event {
                let failed = response.extensions().get::<ErrorCode>();
                caller.audit().record(AuditEvent {
                    target: Some(subject.0.get().cloned().unwrap_or(named)),
                    result: if response.status().is_success() { "ok" } else { "failed" },
                    reason: failed.and_then(|code| serde_json::to_value(code).ok()?.as_str().map(str::to_owned)),
                    ..caller.event_of(event, &who)
                });
            }
            return response;
        }
        Ok(operator) => {
            let event = refused("refused", format!("requires the {needs} role"));
            let event = AuditEvent { user: operator.name(), role: Some(operator.role), ..event };
            (caller.lacks(needs, &operator), event)
        }
        Err(why) => {
            let event = match &why {
                NoLogin::Wrong { user, .. } => {
                    AuditEvent { user: user.clone(), ..refused("login.failed", "invalid credentials".into()) }
                }
                NoLogin::NotTried => refused("refused", "not logged in".into()),
                NoLogin::ForeignOrigin(_) => refused("refused", "foreign Origin header".into()),
                NoLogin::ForeignHost(_) => refused("refused", "foreign Host header".into()),
            };
            (caller.unknown(needs, why), event)
        }
    };

    // Record the event first, because this future is dropped if the client disconnects during the delay.
    caller.audit().record_counted(event);
    throttle.await;
    Failure::from(refusal).into_response()
}

/// Returns the decoded values of `route`'s `{...}` parameters in `path`, separated by spaces.
fn named_in(route: &str, path: &str) -> String {
    let parts = route.split('/').zip(path.split('/'));
    let parameters = parts.filter(|(part, _)| part.starts_with('{'));
    let values: Vec<_> = parameters.map(|(_, value)| percent_decode_str(value).decode_utf8_lossy()).collect();

    values.join(" ")
}

impl Operator {
    /// Returns the name to record in the audit log, or `None` if no login was required.
    fn name(&self) -> Option<String> {
        let token = || self.has_admin_token().then_some("admin.token");
        self.user.as_deref().or_else(token).map(str::to_owned)
    }

    fn has_admin_token(&self) -> bool {
        self.is_by_token && self.user.is_none()
    }
}

impl Caller {
    fn audit(&self) -> &Audit {
        &self.cluster.shared.audit
    }

    fn event(&self, event: &str) -> AuditEvent {
        let from = Some(self.remote.to_string());
        AuditEvent {
            event: event.into(),
            from,
            via: Some("control"),
            tls: Some(self.is_encrypted),
            ..AuditEvent::default()
        }
    }

    fn event_of(&self, event: &str, operator: &Operator) -> AuditEvent {
        AuditEvent { user: operator.name(), role: Some(operator.role), ..self.event(event) }
    }

    /// Records a login in the audit log, unless the same user was the last to log in on this connection.
    fn note_login(&self, operator: &Operator) {
        let mut known = self.known.lock();
        let name = operator.name();
        if name.is_some() && *known != name {
            *known = name;
            self.audit().record_counted(AuditEvent { result: "ok", ..self.event_of("login", operator) });
        }
    }

    fn identify(&self, route: HttpRoute, headers: &HeaderMap, uri: &Uri) -> Result<Operator, NoLogin> {
        if let Some(origin) = origin::foreign_origin(headers) {
            return Err(NoLogin::ForeignOrigin(origin));
        }

        let shared = &self.cluster.shared;
        let view = shared.core.view();
        let users = view.users();
        // Until the node has loaded its cluster's users, allow only read access. The exception is `cluster init` on a
        // node that is not in a cluster yet.
        let is_known = users.are_known() || (route.path == FORMS_A_CLUSTER && !self.cluster.is_member());
        let role = if is_known { Role::Admin } else { Role::View };

        let credentials = match shown(headers) {
            Credentials::Nothing if route.path == change_events::PATH => token_in_query(uri),
            credentials => credentials,
        };
        let has_account_token = matches!(&credentials, Credentials::Token(text) if self.is_account_token(text));
        let login = self.log_in(if has_account_token { Credentials::Nothing } else { credentials });

        let is_trusted_locally = !self.is_remote && (has_account_token || !shared.guards_extra_ports);
        let has_no_password = users.have_no_password() && !protected_mode::awaits_users(shared);
        if !has_no_password || !(is_trusted_locally || shared.allows_anonymous) {
            return login;
        }
        match (login, self.foreign_host(headers)) {
            (Ok(operator), None) => Ok(Operator { role: role.max(operator.role), ..operator }),
            (Err(_), None) => Ok(Operator { user: None, role, is_by_token: false }),
            (login, Some(host)) => login.map_err(|_| NoLogin::ForeignHost(host)),
        }
    }

    fn is_account_token(&self, text: &[u8]) -> bool {
        self.cluster.shared.account_token.as_ref().is_some_and(|token| token.is(text))
    }

    /// Returns the request's host name if it rules out serving the caller without a login.
    fn foreign_host(&self, headers: &HeaderMap) -> Option<String> {
        let shared = &self.cluster.shared;
        // With `--allow-anonymous`, programs may use any name, such as that of a load balancer. Only browsers send `Origin`.
        if shared.allows_anonymous && !headers.contains_key(header::ORIGIN) {
            return None;
        }
        origin::foreign_host(headers, |name| {
            self.host_names.iter().any(|own| own.trim_end_matches('.').eq_ignore_ascii_case(name))
                || shared.tls.as_ref().is_some_and(|tls| tls.covers(name))
        })
    }

    /// Returns the time for which the response must be delayed to slow down guessing. Passwords share their delay with
    /// the logins of Redis and memcached clients.
    fn login_delay(&self, credentials: Credentials, identity: &Result<Operator, NoLogin>) -> Duration {
        let delay = |user: &str, password: &[u8], is_accepted| {
            let attempt =
                LoginAttempt { address: Some(self.remote.ip()), user: user.as_bytes(), password, is_accepted };
            self.cluster.shared.core.login_delay(attempt)
        };
        match (credentials, identity) {
            (Credentials::Password { user, password }, Ok(operator)) if !operator.is_by_token => {
                delay(&user, &password, true)
            }
            (Credentials::Password { user, password }, Err(NoLogin::Wrong { .. } | NoLogin::ForeignHost(_))) => {
                delay(&user, &password, false)
            }
            (_, Err(NoLogin::Wrong { .. })) => WRONG_TOKEN_DELAY,
            _ => Duration::ZERO,
        }
    }

    fn log_in(&self, shown: Credentials) -> Result<Operator, NoLogin> {
        let shared = &self.cluster.shared;
        let view = shared.core.view();
        let now = process::unix_ms();
        let known = |user: &Arc<Permissions>, is_by_token| Operator {
            user: Some(Arc::clone(&user.name)),
            role: user.account.role(),
            is_by_token,
        };

        match shown {
            Credentials::Nothing => {
                let user = self.certified_name.as_ref().and_then(|name| view.users().find(name));
                let user = user.filter(|user| user.account.logs_in_by_certificate());
                user.map(|user| known(user, false)).ok_or(NoLogin::NotTried)
            }
            Credentials::Unclear => Err(NoLogin::Wrong {
                user: None,
                why: "the Authorization header must use the Basic or Bearer scheme".into(),
            }),
            Credentials::Password { user, password } => {
                // A user that accepts any password cannot log in here, because the password would prove nothing.
                let found = view.users().find(&user).filter(|user| !user.account.rules.is_open);
                let found = found.filter(|user| user.account.accepts(&password, now));
                let is_by_token = found.is_some_and(|user| user.account.accepts_token(&password, now));
                found.map(|user| known(user, is_by_token)).ok_or_else(|| {
                    let why =
                        format!("the password for {user:?} is wrong, or that user does not exist or cannot log in");
                    NoLogin::Wrong { user: Some(user), why }
                })
            }
            Credentials::Token(text) if !self.is_remote && shared.admin_token.is(&text) => {
                Ok(Operator { user: None, role: Role::Admin, is_by_token: true })
            }
            Credentials::Token(text) => {
                let found = view.users().iter().find(|user| user.account.accepts_token(&text, now));
                let why = "the token is unknown to this cluster, has been deleted, or has expired";
                found.map(|user| known(user, true)).ok_or_else(|| NoLogin::Wrong { user: None, why: why.into() })
            }
        }
    }

    /// Returns the error for an authenticated caller whose role is insufficient.
    fn lacks(&self, needs: Role, operator: &Operator) -> ApiError {
        let view = self.cluster.shared.core.view();
        if !view.users().are_known() {
            return crate::cluster::unavailable(protected_mode::NOT_KNOWN.into());
        }
        let name = operator.user.as_deref().unwrap_or_default();
        ApiError {
            code: ErrorCode::Forbidden,
            message: format!("this action requires the {needs} role, but user {name} has the {} role", operator.role),
            why: None,
            hints: vec![format!("an admin can grant it: dcache user set {name} --role {needs}")],
        }
    }

    /// Returns the error for a route whose equivalent `command` has been renamed or disabled.
    fn renamed(&self, command: &str) -> ApiError {
        let path = self.cluster.shared.admin_token.path.display();
        ApiError {
            code: ErrorCode::Forbidden,
            message: format!("this action is the equivalent of {command}, which rename-command has disabled"),
            why: None,
            hints: vec![format!("run the command on the node's machine as its OS user, and pass --token-file {path}")],
        }
    }

    /// Returns the error for an unauthenticated caller.
    fn unknown(&self, needs: Role, why: NoLogin) -> ApiError {
        let view = self.cluster.shared.core.view();
        let users = view.users();
        let what = match needs {
            Role::None => "this action requires a login".to_owned(),
            _ => format!("this action requires a login with the {needs} role"),
        };
        let forbidden = |message: String, why: &str, hints: Vec<String>| ApiError {
            code: ErrorCode::Forbidden,
            message,
            why: Some(why.into()),
            hints,
        };

        let (message, why) = match why {
            NoLogin::ForeignOrigin(origin) => {
                let message = format!("requests from the origin {origin:?} are not allowed");
                return forbidden(message, "a web page must not operate the cluster", Vec::new());
            }
            NoLogin::ForeignHost(host) => {
                let message = format!("requests for the host {host:?} require a login");
                let hint = "use an IP address, localhost or the --announce host, or set a password and log in";
                return forbidden(message, "a web page could point that name at this machine", vec![hint.into()]);
            }
            _ if !users.are_known() => {
                return crate::cluster::unavailable(protected_mode::NOT_KNOWN.into());
            }
            NoLogin::NotTried if users.have_no_password() && self.is_remote => {
                return ApiError {
                    code: ErrorCode::Forbidden,
                    message: NO_PASSWORD.into(),
                    why: None,
                    hints: Vec::new(),
                };
            }
            NoLogin::NotTried => (format!("{what}, but no credentials were provided"), None),
            NoLogin::Wrong { why, .. } => (format!("{what}, but the credentials were rejected"), Some(why)),
        };

        let mut hints = vec!["run `dcache login`, or pass --user NAME and --password-file FILE".to_owned()];
        if !self.is_remote {
            let path = self.cluster.shared.admin_token.path.display();
            hints.push(format!(
                "if you have no password, run the command as the node's OS user and pass --token-file {path}"
            ));
        }
        ApiError { code: ErrorCode::Unauthenticated, message, why, hints }
    }
}

/// Returns the `token` parameter of the query string, for senders that cannot set a header.
fn token_in_query(uri: &Uri) -> Credentials {
    let query = Query::<Vec<(String, String)>>::try_from_uri(uri).map(|query| query.0).unwrap_or_default();
    let token = query.into_iter().find(|(name, _)| name == change_events::TOKEN_PARAMETER);
    token.map_or(Credentials::Nothing, |(_, token)| Credentials::Token(token.into_bytes()))
}

fn shown(headers: &HeaderMap) -> Credentials {
    let Some(value) = headers.get(header::AUTHORIZATION) else { return Credentials::Nothing };
    let words = value.to_str().ok().and_then(|text| text.trim().split_once(' '));
    let (scheme, rest) = words.unwrap_or_default();
    match rest.trim() {
        rest if scheme.eq_ignore_ascii_case("basic") && rest.len() <= 2 * PASSWORD_BYTES_MAX => {
            let bytes = from_base64(rest.as_bytes()).unwrap_or_default();
            let Some(colon) = bytes.iter().position(|byte| *byte == b':') else { return Credentials::Unclear };
            let user = String::from_utf8_lossy(&bytes[..colon]).into_owned();
            Credentials::Password { user, password: bytes[colon + 1..].to_vec() }
        }
        rest if scheme.eq_ignore_ascii_case("bearer") && !rest.is_empty() && rest.len() <= PASSWORD_BYTES_MAX => {
            Credentials::Token(rest.into())
        }
        _ => Credentials::Unclear,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown_by(value: &str) -> Credentials {
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, value.parse().expect("a header"));
        shown(&headers)
    }

    #[test]
    fn path_parameters_become_the_audit_target() {
        assert_eq!(named_in("/v1/users/{name}", "/v1/users/ana"), "ana");
        assert_eq!(named_in("/v1/operations/{id}/{verb}", "/v1/operations/0b57/cancel"), "0b57 cancel");
        assert_eq!(named_in("/v1/pins/{pattern}", "/v1/pins/q%3A%2A%3A"), "q:*:");
        assert_eq!(named_in("/v1/tokens", "/v1/tokens"), "");
    }

    #[test]
    fn parses_basic_and_bearer_credentials() {
        let ana = |password: &str| Credentials::Password { user: "ana".into(), password: password.into() };
        assert_eq!(shown(&HeaderMap::new()), Credentials::Nothing);
        assert_eq!(shown_by("Basic YW5hOmE6Yg=="), ana("a:b"));
        assert_eq!(shown_by("basic  YW5hOg"), ana(""));
        assert_eq!(shown_by("bearer dct_1"), Credentials::Token(b"dct_1".into()));
        for wrong in
            ["", "Basic", "Bearer", "Basic YW5h", "Basic %", "Digest x", &format!("Basic {}", "YW5hOm".repeat(9000))]
        {
            assert_eq!(shown_by(wrong), Credentials::Unclear, "{wrong}");
        }
    }
}
