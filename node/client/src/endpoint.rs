//! Converts between user-supplied control API endpoints and base URLs.

use crate::Error;
use dcache_protocol::address::parse_host;

pub fn is_https(url: &str) -> bool {
    url.starts_with("https://")
}

/// Normalizes a user-supplied endpoint to `http://host:port` or `https://host:port`.
pub fn base_url(endpoint: &str) -> Result<String, Error> {
    let wrong = |why: &str| Error::Endpoint { endpoint: endpoint.into(), why: why.into() };
    let address = endpoint.trim().trim_end_matches('/');
    let (scheme, address) = address.split_once("://").unwrap_or(("http", address));
    if !matches!(scheme, "http" | "https") {
        return Err(wrong("the scheme must be http or https"));
    }
    let (host, port) = address.rsplit_once(':').ok_or_else(|| wrong("expected host:port, such as 127.0.0.1:7401"))?;
    // Accept an IPv6 address without brackets, because some saved contexts have that form.
    let host = parse_host(host).map_err(|why| wrong(&why))?;
    if !port.parse::<u16>().is_ok_and(|port| port > 0) {
        return Err(wrong("the port must be from 1 to 65535"));
    }
    Ok(format!("{scheme}://{host}:{port}"))
}

pub fn short(endpoint: &str) -> String {
    endpoint.trim_start_matches("http://").trim_start_matches("https://").to_string()
}
