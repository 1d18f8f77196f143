//! Maps API errors to HTTP status codes and response bodies.

use super::body;
use axum::extract::rejection::JsonRejection;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use dcache_cluster::metadata::ChangeRefused;
use dcache_node_io::data::tls_acceptor::TLS_ONLY;
use dcache_protocol::control::{ApiError, ErrorBody, ErrorCode};
use serde::de::DeserializeOwned;

/// The `WWW-Authenticate` challenge that RFC 9110 requires in a 401 response.
const AUTH_CHALLENGE: HeaderValue = HeaderValue::from_static("Basic realm=\"dcache\", charset=\"UTF-8\"");

/// An [`ApiError`] that converts into an HTTP response.
#[derive(Debug)]
pub struct Failure(ApiError);

impl Failure {
    pub fn new(code: ErrorCode, message: String) -> Failure {
        Failure(ApiError { code, message, why: None, hints: Vec::new() })
    }

    pub fn invalid(message: String) -> Failure {
        Failure::new(ErrorCode::Invalid, message)
    }

    /// Adds a hint that suggests a next step to the user.
    pub fn hint(mut self, hint: String) -> Failure {
        self.0.hints.push(hint);
        self
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Failure {
        Failure(error)
    }
}

impl From<ChangeRefused> for Failure {
    fn from(refusal: ChangeRefused) -> Failure {
        let code = match refusal {
            ChangeRefused::NoSuchNamespace(_) => ErrorCode::NotFound,
            ChangeRefused::Invalid(_) => ErrorCode::Invalid,
            _ => ErrorCode::Conflict,
        };
        let failure = Failure::new(code, refusal.to_string());

        match refusal {
            ChangeRefused::StaleSettings { .. } => {
                failure.hint("review the recent changes: dcache config history".into())
            }
            _ => failure,
        }
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let status = match self.0.code {
            ErrorCode::Invalid => StatusCode::BAD_REQUEST,
            ErrorCode::NotFound => StatusCode::NOT_FOUND,
            ErrorCode::Conflict | ErrorCode::LossNotAccepted => StatusCode::CONFLICT,
            ErrorCode::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorCode::Timeout => StatusCode::GATEWAY_TIMEOUT,
            ErrorCode::Limit => StatusCode::INSUFFICIENT_STORAGE,
            ErrorCode::Unauthenticated => StatusCode::UNAUTHORIZED,
            ErrorCode::Forbidden => StatusCode::FORBIDDEN,
            ErrorCode::Internal | ErrorCode::Unknown => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let code = self.0.code;
        let mut response = (status, axum::Json(ErrorBody { error: self.0 })).into_response();
        // The access middleware reads the code for the audit log.
        response.extensions_mut().insert(code);
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, AUTH_CHALLENGE);
        }
        response
    }
}

/// A wrapper around axum's JSON extractor that returns dcache's error body, accepts a byte order mark, and
/// rejects a body with more than `VALUES_MAX` values.
pub struct Json<T, const VALUES_MAX: usize = { body::VALUES_MAX }>(pub T);

impl<S: Send + Sync, T, const VALUES_MAX: usize> FromRequest<S> for Json<T, VALUES_MAX>
where
    axum::Json<T>: FromRequest<S, Rejection = JsonRejection>,
{
    type Rejection = Failure;

    async fn from_request(request: Request, state: &S) -> Result<Self, Failure> {
        let (head, body) = request.into_parts();
        let body = body::receive(Request::from_parts(head.clone(), body)).await?;
        if body::count_values(&body) > VALUES_MAX {
            return Err(Failure::invalid(format!("the request body has more than {VALUES_MAX} JSON values"))
                .hint("split it into several requests".into()));
        }
        match axum::Json::from_request(Request::from_parts(head, body.into()), state).await {
            Ok(axum::Json(body)) => Ok(Json(body)),
            Err(rejection) => Err(Failure::invalid(rejection.body_text())),
        }
    }
}

/// A wrapper around axum's path extractor that returns dcache's error body.
pub struct Path<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for Path<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Failure> {
        let extracted = axum::extract::Path::from_request_parts(parts, state).await;
        extracted.map(|value| Path(value.0)).map_err(|rejection| Failure::invalid(rejection.body_text()))
    }
}

/// A wrapper around axum's query extractor that returns dcache's error body.
pub struct Query<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for Query<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Failure> {
        let extracted = axum::extract::Query::from_request_parts(parts, state).await;
        extracted.map(|value| Query(value.0)).map_err(|rejection| Failure::invalid(rejection.body_text()))
    }
}

pub async fn no_such_path(uri: Uri) -> Failure {
    Failure::new(ErrorCode::NotFound, format!("no such path: {}; start with /v1/cluster", uri.path()))
}

pub async fn no_such_method(method: Method, uri: Uri) -> Failure {
    Failure::invalid(format!("{} does not support {method}", uri.path()))
}

/// Rejects every unencrypted request on a listener that requires TLS.
pub async fn tls_only() -> Failure {
    ApiError {
        code: ErrorCode::Invalid,
        message: TLS_ONLY.into(),
        why: Some("the request was not encrypted, so it was not processed".into()),
        hints: vec!["use https:// (dcache: --endpoint https://HOST:PORT --cacert FILE)".into()],
    }
    .into()
}
