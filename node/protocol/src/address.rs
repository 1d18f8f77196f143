//! Parsing of user-supplied addresses: `host:port`, `[::1]:7000`, or a host or port alone. Host names are not resolved.

use std::net::{Ipv4Addr, Ipv6Addr};

/// Maximum length of a DNS host name, in bytes.
const NAME_MAX: usize = 253;

/// Parses `text` into `host:port` form, with an IPv6 address in brackets.
///
/// `host` and `port` are the defaults for a missing part. Both `:7000` and `7000` specify only a port.
pub fn parse_address(text: &str, host: &str, port: u16) -> Result<String, String> {
    let text = text.trim();
    let is_port = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let (given_host, given_port) = match text.rsplit_once(':') {
        _ if text.is_empty() => return Err("the address is empty".into()),
        _ if is_port => ("", text),
        _ if text.starts_with('[') && text.ends_with(']') => (text, ""),
        None => (text, ""),
        Some((host, port)) if host.contains(':') && !host.starts_with('[') => {
            return Err(format!("an IPv6 address must be in brackets: [{host}]:{port} or [{text}]"));
        }
        Some((_, "")) => return Err("missing port after the colon".into()),
        Some(parts) => parts,
    };
    let host = if given_host.is_empty() { host.to_string() } else { parse_host(given_host)? };
    let port = match given_port {
        "" => port,
        given => given.parse().map_err(|_| format!("invalid port {given:?}: expected a number from 0 to 65535"))?,
    };
    Ok(format!("{host}:{port}"))
}

/// Validates a host name or IP address and returns it in the form that precedes `:port`, with an IPv6 address in
/// brackets.
pub fn parse_host(text: &str) -> Result<String, String> {
    let text = text.trim();
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    if bare.is_some() || text.matches(':').count() > 1 {
        let bare = bare.unwrap_or(text);
        // The zone ID after `%` names a network interface on the machine that uses the address.
        let (address, zone) = bare.split_once('%').map_or((bare, None), |(address, zone)| (address, Some(zone)));
        let is_zone =
            |zone: &str| !zone.is_empty() && zone.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
        return match address.parse::<Ipv6Addr>() {
            Ok(address) if zone.is_none_or(is_zone) => {
                Ok(zone.map_or_else(|| format!("[{address}]"), |zone| format!("[{address}%{zone}]")))
            }
            _ => Err(format!("invalid IPv6 address {text:?}")),
        };
    }
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if let Some(odd) = text.chars().find(|c| !is_plain(*c)) {
        return Err(format!("invalid character {odd:?} in host name"));
    }
    if text.is_empty() || text.len() > NAME_MAX || text.starts_with('-') || text.starts_with('.') {
        return Err(format!("invalid host name {text:?}"));
    }
    let is_number = text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    if is_number && text.parse::<Ipv4Addr>().is_err() {
        return Err(format!("invalid IPv4 address {text:?}"));
    }
    Ok(text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_host_or_port_uses_default() {
        let address = |text: &str| parse_address(text, "127.0.0.1", 6379);
        for (text, expected) in [
            ("cache-a1:7000", "cache-a1:7000"),
            (" 10.0.0.1:7000 ", "10.0.0.1:7000"),
            ("[::1]:7000", "[::1]:7000"),
            ("[0:0::1]:7000", "[::1]:7000"),
            ("[fe80::1%eth0]:7000", "[fe80::1%eth0]:7000"),
            (":7000", "127.0.0.1:7000"),
            ("7000", "127.0.0.1:7000"),
            ("localhost", "localhost:6379"),
            ("[::1]", "[::1]:6379"),
        ] {
            assert_eq!(address(text).as_deref(), Ok(expected), "{text}");
        }
        for wrong in
            ["", "a b:1", "host:", "host:70000", "70000", "host:x", "::1:7000", "::1", "http://a:1", "[::1:7000"]
        {
            assert!(address(wrong).is_err(), "{wrong}");
        }
        assert!(address("::1:7000").is_err_and(|why| why.contains("[::1]:7000")));
    }

    #[test]
    fn host_must_be_name_or_complete_address() {
        assert_eq!(parse_host("::1").as_deref(), Ok("[::1]"));
        assert_eq!(parse_host("[2001:db8::7]").as_deref(), Ok("[2001:db8::7]"));
        for wrong in ["10.0.0", "10.0.0.300", "a/b", "host name", "-x", "ä", "[10.0.0.1]", "fe80::1%"] {
            assert!(parse_host(wrong).is_err(), "{wrong}");
        }
    }
}
