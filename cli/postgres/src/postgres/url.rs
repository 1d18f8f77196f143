//! Splits a connection string into its parameters, as libpq does. It is either a URL or a list of `name=value`.
//!
//! A mistyped string can have its password anywhere, so errors never quote it.

use percent_encoding::percent_decode_str;
use std::collections::BTreeMap;

/// Connection parameters, by libpq's names.
pub type Parameters = BTreeMap<String, String>;

/// Parses a connection string.
pub fn parse(text: &str) -> Result<Parameters, String> {
    let text = text.trim();
    if text.starts_with('$') {
        return Err("variables are not expanded; leave `url` out, and set PGHOST, PGUSER and PGDATABASE".into());
    }

    let is_scheme = |scheme: &str| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+:".contains(&byte));

    let Some((scheme, rest)) = text.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) else {
        return parse_pairs(text);
    };

    // JDBC and SQLAlchemy decorate the scheme.
    let scheme = scheme.trim_start_matches("jdbc:").split('+').next().unwrap_or_default();
    match scheme.to_ascii_lowercase().as_str() {
        "postgres" | "postgresql" => parse_url(rest),
        _ => Err("the URL must start with postgres:// or postgresql://".into()),
    }
}

fn parse_url(rest: &str) -> Result<Parameters, String> {
    let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (login, address) = location.rsplit_once('@').unwrap_or(("", location));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (authority, database) = address.split_once('/').unwrap_or((address, ""));

    let mut hosts = Vec::new();
    let mut ports = Vec::new();
    for entry in authority.split(',') {
        let (host, port) = match entry.strip_prefix('[').and_then(|entry| entry.split_once(']')) {
            Some((host, after)) => (host, after.trim_start_matches(':')),
            None => entry.split_once(':').unwrap_or((entry, "")),
        };
        hosts.push(host);
        ports.push(port);
    }

    let hosts = hosts.join(",");
    let ports = ports.join(",");
    let mut pairs =
        vec![("user", user), ("password", password), ("host", &hosts), ("port", &ports), ("dbname", database)];

    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').filter(|(name, _)| is_name(name)).ok_or(BAD_QUERY)?;
        pairs.push((name, value));
    }

    let mut parameters = Parameters::new();
    for (name, value) in pairs.into_iter().filter(|(_, value)| !value.is_empty()) {
        let value = percent_decode_str(value).decode_utf8().map_err(|_| "an escape in the URL is not valid UTF-8")?;
        parameters.insert(name.into(), value.into());
    }
    Ok(parameters)
}

const BAD_QUERY: &str =
    "the part after `?` must be name=value&name=value; in a password, write `?` as %3F and `&` as %26";

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_')
}

fn parse_pairs(mut text: &str) -> Result<Parameters, String> {
    let mut parameters = Parameters::new();

    while !text.is_empty() {
        let pair = text.split_once('=').filter(|(name, _)| is_name(name.trim_end()));
        let (name, rest) = pair.ok_or("expected a URL such as postgres://USER@HOST/DATABASE, or name=value pairs")?;
        let (value, rest) = take_value(rest.trim_start())?;

        parameters.insert(name.trim_end().into(), value);
        text = rest.trim_start();
    }
    Ok(parameters)
}

/// Returns the value at the start of `text`, which may be in single quotes, and the text after it.
fn take_value(text: &str) -> Result<(String, &str), String> {
    let is_quoted = text.starts_with('\'');
    let mut characters = text[usize::from(is_quoted)..].chars();
    let mut value = String::new();

    loop {
        match characters.next() {
            None if is_quoted => return Err("a quote is not closed".into()),
            None => break,
            Some('\'') if is_quoted => break,
            Some(space) if space.is_whitespace() && !is_quoted => break,
            Some('\\') => value.extend(characters.next()),
            Some(other) => value.push(other),
        }
    }
    Ok((value, characters.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> String {
        let pairs = parse(text).expect("it is valid").into_iter().map(|(name, value)| format!("{name}={value}"));
        pairs.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn usual_forms_are_accepted() {
        for (text, expected) in [
            ("postgres://", ""),
            (
                "postgresql://u:p%40ss@db:5433/my%20shop?sslmode=require",
                "dbname=my shop host=db password=p@ss port=5433 sslmode=require user=u",
            ),
            ("postgres://u:a@b/c#d@db/shop", "dbname=shop host=db password=a@b/c#d user=u"),
            ("postgres://[::1]:1,b/shop", "dbname=shop host=::1,b port=1,"),
            ("postgres:///shop?host=/run/postgresql&user=a@b", "dbname=shop host=/run/postgresql user=a@b"),
            ("postgresql+psycopg://db", "host=db"),
            ("jdbc:postgresql://db/shop", "dbname=shop host=db"),
            (r"host = db password='a \'b' user=u://", "host=db password=a 'b user=u://"),
        ] {
            assert_eq!(parsed(text), expected);
        }
    }

    #[test]
    fn errors_do_not_quote_the_string() {
        for text in
            ["mysql://u:secret@db", "postgres://u:a?secret@db", "u:secret@db", "password='secret", "password=a secret"]
        {
            assert!(!parse(text).expect_err("it is invalid").contains("secret"), "{text}");
        }
    }
}
