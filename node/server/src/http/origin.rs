//! Keeps web pages out of the control API.
//!
//! A browser lets any page send a `POST` to any address, and marks it with the page's `Origin`. A page can also point
//! its own host name at this machine (DNS rebinding). Its requests are then same-origin, but name that host in `Host`.

use axum::http::{HeaderMap, header};
use std::net::{Ipv4Addr, Ipv6Addr};

/// Returns the `Origin` of a request that a page of another site has sent.
pub fn foreign_origin(headers: &HeaderMap) -> Option<String> {
    let origin = String::from_utf8_lossy(headers.get(header::ORIGIN)?.as_bytes());
    let authority = origin.split_once("://").map(|(_, authority)| authority.as_bytes());
    let is_same = authority.zip(headers.get(header::HOST)).is_some_and(|(a, b)| a.eq_ignore_ascii_case(b.as_bytes()));
    (!is_same).then(|| origin.into_owned())
}

/// Returns the name in the `Host` header if a web page could control it: it is not an IP address, `localhost`, or a
/// name for which `is_own` returns `true`.
pub fn foreign_host(headers: &HeaderMap, is_own: impl Fn(&str) -> bool) -> Option<String> {
    // Browsers always send the header.
    let authority = String::from_utf8_lossy(headers.get(header::HOST)?.as_bytes()).to_ascii_lowercase();
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => &authority,
    };
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_address = host.parse::<Ipv4Addr>().is_ok() || bracketed.is_some_and(|ip| ip.parse::<Ipv6Addr>().is_ok());
    let name = host.strip_suffix('.').unwrap_or(host);
    (!is_address && name != "localhost" && !is_own(name)).then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(host: &str, origin: &str) -> HeaderMap {
        let value = |text: &str| text.parse().expect("a header");
        HeaderMap::from_iter([(header::HOST, value(host)), (header::ORIGIN, value(origin))])
    }

    #[test]
    fn only_the_same_origin_is_accepted() {
        let is_foreign = |origin| foreign_origin(&headers("localhost:7401", origin)).is_some();
        assert!(!is_foreign("http://localhost:7401") && foreign_origin(&HeaderMap::new()).is_none());
        assert!(["https://page.example", "http://localhost:3000", "null", ""].into_iter().all(is_foreign));
    }

    #[test]
    fn only_addresses_and_own_names_are_accepted() {
        let is_foreign = |host| foreign_host(&headers(host, ""), |name| name == "cache1").is_some();
        assert!(!["127.0.0.1:7401", "[::1]:7401", "[::1]", "LocalHost.", "cache1:80"].into_iter().any(is_foreign));
        let foreign = ["page.example:7401", "localhost.page.example", "127.0.0.1.page.example", "cache1.example", ""];
        assert!(foreign.into_iter().all(is_foreign));
    }
}
