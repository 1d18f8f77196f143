//! Our errors → HTTP status and body, in one place.

use axum::body::Bytes;
use axum::extract::rejection::JsonRejection;
use axum::extract::{FromRequest, Request};
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use dcache_node_io::data::tls_acceptor::TLS_ONLY;
use dcache_protocol::control::{ApiError, ErrorBody, ErrorCode};

/// What a caller can log in with, as RFC 9110 wants it said.
const AUTH_CHALLENGE: HeaderValue = HeaderValue::from_static("Basic realm=\"dcache\", charset=\"UTF-8\"");

/// An error on its way out.
#[derive(Debug)]
pub struct Failure(ApiError);

impl Failure {
    pub fn new(code: ErrorCode, message: String) -> Failure {
        Failure(ApiError { code, message, why: None, hints: Vec::new() })
    }

    pub fn invalid(message: String) -> Failure {
        Failure::new(ErrorCode::Invalid, message)
    }

    /// The same with something to do about it.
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

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let status = match self.0.code {
            ErrorCode::Invalid => StatusCode::BAD_REQUEST,
            ErrorCode::NotFound => StatusCode::NOT_FOUND,
            ErrorCode::Conflict => StatusCode::CONFLICT,
            ErrorCode::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorCode::Timeout => StatusCode::GATEWAY_TIMEOUT,
            ErrorCode::Limit => StatusCode::INSUFFICIENT_STORAGE,
            ErrorCode::Unauthenticated => StatusCode::UNAUTHORIZED,
            ErrorCode::Forbidden => StatusCode::FORBIDDEN,
            ErrorCode::Internal | ErrorCode::Unknown => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let code = self.0.code;
        let mut response = (status, axum::Json(ErrorBody { error: self.0 })).into_response();
        // For the audit log.
        response.extensions_mut().insert(code);
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, AUTH_CHALLENGE);
        }
        response
    }
}

/// What some editors and shells put before a text's first byte.
const UTF8_BOM: &[u8] = b"\xEF\xBB\xBF";
const UTF16_BOMS: [&[u8]; 2] = [b"\xFF\xFE", b"\xFE\xFF"];

/// axum's JSON extractor with our error body, for files as people save them.
pub struct Json<T>(pub T);

impl<S: Send + Sync, T> FromRequest<S> for Json<T>
where
    axum::Json<T>: FromRequest<S, Rejection = JsonRejection>,
{
    type Rejection = Failure;

    async fn from_request(request: Request, state: &S) -> Result<Json<T>, Failure> {
        let (head, body) = request.into_parts();
        let whole = Bytes::from_request(Request::from_parts(head.clone(), body), state).await;
        let mut body = whole.map_err(|rejection| Failure::invalid(rejection.body_text()))?;
        if UTF16_BOMS.iter().any(|mark| body.starts_with(mark)) {
            return Err(Failure::invalid("the body is UTF-16; it must be UTF-8".into()));
        }
        if body.starts_with(UTF8_BOM) {
            body = body.slice(UTF8_BOM.len()..);
        }
        match axum::Json::from_request(Request::from_parts(head, body.into()), state).await {
            Ok(axum::Json(body)) => Ok(Json(body)),
            Err(rejection) => Err(Failure::invalid(rejection.body_text())),
        }
    }
}

pub async fn no_such_path(uri: Uri) -> Failure {
    Failure::new(ErrorCode::NotFound, format!("no such path: {}; the API begins at /v1/cluster", uri.path()))
}

pub async fn no_such_method(method: Method, uri: Uri) -> Failure {
    Failure::invalid(format!("{} does not take {method}", uri.path()))
}

/// Whatever a plain client asks where only encrypted ones are served.
pub async fn tls_only() -> Failure {
    ApiError {
        code: ErrorCode::Invalid,
        message: TLS_ONLY.into(),
        why: Some("the request came unencrypted, and was not looked at".into()),
        hints: vec!["use https:// (dcache: --endpoint https://HOST:PORT --cacert FILE)".into()],
    }
    .into()
}
