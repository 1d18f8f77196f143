//! OTLP export settings: the URL of an OpenTelemetry collector, the headers that it requires, and the resource
//! attributes that identify this node.

use dcache_base::error::ConfigError;
use reqwest::Url;
use reqwest::header::{HeaderMap, HeaderName, HeaderValue};
use reqwest::redirect::Policy;
use rustls::RootCertStore;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The standard OpenTelemetry variable for collector headers. There is no flag, because headers may contain secrets.
const HEADERS: &str = "OTEL_EXPORTER_OTLP_HEADERS";

/// The standard OpenTelemetry variables for resource attributes. The service name takes precedence.
const ATTRIBUTES: &str = "OTEL_RESOURCE_ATTRIBUTES";
const SERVICE_NAME: &str = "OTEL_SERVICE_NAME";

/// Timeout for a request to the collector.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Default port for OTLP over gRPC.
const GRPC_PORT: u16 = 4317;

const EXAMPLE: &str = "for example: --otlp-endpoint http://127.0.0.1:4318";

/// A validated OTLP/HTTP endpoint.
#[derive(Clone, Debug)]
pub struct OtlpEndpoint {
    /// URL that receives metrics.
    pub metrics: Url,
    /// URL that receives spans.
    pub traces: Url,
    /// Headers sent with every request.
    pub headers: HeaderMap,
    /// Resource attributes that are added to the node's own, or replace them.
    pub attributes: BTreeMap<String, String>,
}

impl OtlpEndpoint {
    /// Parses the collector's base URL and reads the headers and attributes from the environment. Adds a warning if the
    /// URL uses the gRPC port or the attributes are invalid.
    pub fn resolve(text: &str, warnings: &mut Vec<String>) -> Result<OtlpEndpoint, ConfigError> {
        let invalid =
            |why: String| ConfigError::usage(format!("invalid OTLP endpoint {text:?}")).why(why).hint(EXAMPLE);
        let url = Url::parse(text).map_err(|error| invalid(error.to_string()))?;
        if !matches!(url.scheme(), "http" | "https") {
            return Err(invalid("the URL must start with http:// or https://".into()));
        }
        if !url.username().is_empty() || url.password().is_some() {
            // Do not echo the URL, because it contains a secret.
            return Err(ConfigError::usage("the OTLP endpoint must not contain credentials")
                .why("command-line arguments are visible to all users of the machine")
                .hint(format!("pass them in the environment: {HEADERS}='Authorization=Basic ...'")));
        }
        if url.query().is_some() || url.fragment().is_some() {
            return Err(invalid("the URL must not have a query or a fragment".into()));
        }

        let path = url.path().trim_end_matches('/').to_string();
        if let Some(base) = ["/v1/metrics", "/v1/traces"].iter().find_map(|signal| path.strip_suffix(signal)) {
            let mut base_url = url.clone();
            base_url.set_path(base);
            return Err(ConfigError::usage(format!("{text:?} is a signal-specific URL, not a base URL"))
                .why("/v1/metrics and /v1/traces are appended to the endpoint automatically")
                .hint(format!("use the base URL: --otlp-endpoint {}", base_url.as_str().trim_end_matches('/'))));
        }
        if url.port() == Some(GRPC_PORT) {
            warnings.push(format!(
                "port {GRPC_PORT} is normally used for OTLP over gRPC; OTLP over HTTP usually uses port 4318"
            ));
        }

        let below = |signal: &str| {
            let mut url = url.clone();
            url.set_path(&format!("{path}{signal}"));
            url
        };

        let headers = std::env::var(HEADERS).unwrap_or_default();
        let mut attributes = read_attributes(&std::env::var(ATTRIBUTES).unwrap_or_default()).unwrap_or_else(|| {
            warnings.push(format!("{ATTRIBUTES} is ignored: expected name=value pairs with percent-encoded values"));
            BTreeMap::new()
        });
        let service = std::env::var(SERVICE_NAME).ok().filter(|name| !name.is_empty());
        attributes.extend(service.map(|name| ("service.name".into(), name)));

        Ok(OtlpEndpoint {
            attributes,
            metrics: below("/v1/metrics"),
            traces: below("/v1/traces"),
            headers: read_headers(&headers).map_err(|why| ConfigError::usage(format!("invalid {HEADERS}: {why}")))?,
        })
    }

    /// Creates the HTTP client for this endpoint. The error is a warning for the operator.
    pub fn client(&self) -> Result<reqwest::Client, String> {
        let build = || {
            let mut builder = reqwest::Client::builder()
                .no_proxy()
                .redirect(Policy::none())
                .timeout(RESPONSE_TIMEOUT)
                .default_headers(self.headers.clone())
                .user_agent(concat!("dcache/", env!("CARGO_PKG_VERSION")));
            if self.traces.scheme() == "http" {
                // Use an empty root store to avoid loading the system's CA certificates, which plain HTTP does not
                // need.
                let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
                let tls =
                    rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
                let tls = tls.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
                builder = builder.tls_backend_preconfigured(tls);
            }
            anyhow::Ok(builder.build()?)
        };
        build().map_err(|error| {
            format!(
                "--otlp-endpoint is ignored: {}. For https, install the package ca-certificates or set SSL_CERT_FILE",
                error.root_cause()
            )
        })
    }
}

/// Parses resource attributes, which have the same syntax as headers.
fn read_attributes(text: &str) -> Option<BTreeMap<String, String>> {
    let attribute = |pair: &str| {
        let (name, value) = pair.split_once('=').filter(|(name, _)| !name.is_empty())?;
        Some((name.trim().to_owned(), String::from_utf8(decoded(value.trim())?).ok()?))
    };
    text.split(',').map(str::trim).filter(|pair| !pair.is_empty()).map(attribute).collect()
}

/// Parses `name=value,name=value`, where the values are percent-encoded.
fn read_headers(text: &str) -> Result<HeaderMap, &'static str> {
    let mut headers = HeaderMap::new();
    for pair in text.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').ok_or("a header has no value; expected name=value")?;
        let name = HeaderName::from_bytes(name.trim().as_bytes()).map_err(|_| "a header name is invalid")?;
        let value = decoded(value.trim()).ok_or("a header value has a % that is not followed by two hex digits")?;
        let mut value = HeaderValue::from_bytes(&value).map_err(|_| "a header value contains invalid bytes")?;
        value.set_sensitive(true);
        headers.insert(name, value);
    }
    Ok(headers)
}

fn decoded(text: &str) -> Option<Vec<u8>> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_paths_are_appended_to_endpoint() {
        let mut warnings = Vec::new();
        for (text, metrics) in [
            ("http://127.0.0.1:4318", "http://127.0.0.1:4318/v1/metrics"),
            ("http://a:4318/", "http://a:4318/v1/metrics"),
            ("https://a/api/v1/otlp/", "https://a/api/v1/otlp/v1/metrics"),
        ] {
            let endpoint = OtlpEndpoint::resolve(text, &mut warnings).expect(text);
            assert_eq!(endpoint.metrics.as_str(), metrics);
            assert_eq!(endpoint.traces.as_str(), metrics.replace("metrics", "traces"));
        }
        assert!(warnings.is_empty());
        OtlpEndpoint::resolve("http://a:4317", &mut warnings).expect("the gRPC port is only a warning");
        assert!(warnings[0].contains("gRPC"), "{warnings:?}");
    }

    #[test]
    fn invalid_endpoints_are_rejected() {
        let refused = |text: &str| OtlpEndpoint::resolve(text, &mut Vec::new()).expect_err(text);
        for text in ["", "collector:4318", "127.0.0.1:4318", "grpc://a:4317", "http://", "http://a?b=c"] {
            let error = refused(text);
            assert!(error.usage && error.why.is_some() && error.hints == [EXAMPLE], "{error:?}");
        }
        assert_eq!(refused("http://a/x/v1/traces").hints, ["use the base URL: --otlp-endpoint http://a/x"]);
        assert!(!format!("{:?}", refused("http://me:secret@a")).contains("secret"));
    }

    #[test]
    fn headers_use_opentelemetry_syntax() {
        let headers = read_headers("Authorization=Basic%20YTpi, x-team = cache,").expect("valid");
        assert!(headers["authorization"] == "Basic YTpi" && headers["x-team"] == "cache", "{headers:?}");
        for text in ["a", "a b=c", "a=%4", "a=%0a"] {
            assert!(read_headers(text).is_err(), "{text}");
        }
    }
}
