//! Parsers for flag values that clap does not support directly: durations, sizes, rates, versions and `none`.

use clap::builder::{PossibleValuesParser, TypedValueParser};
use dcache_protocol::Persist;
use dcache_protocol::namespace::{DATABASES, REPLICAS_MAX, TTL_JITTER_PERCENT_MAX};
use dcache_protocol::size::{parse_duration_ms, parse_size};
use dcache_protocol::tag_rule::TagRule;
use std::time::Duration;

/// A numeric flag value, or `None` for `none`. The unit depends on the flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Maybe(pub Option<u64>);

/// The flag value that makes a namespace inherit a setting again.
pub const INHERIT: &str = "default";

/// The value of a flag for an inheritable setting, or `None` for [`INHERIT`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OrInherit<T>(pub Option<T>);

/// Parses a persistence schedule, or [`INHERIT`].
pub fn persist(text: &str) -> Result<OrInherit<Persist>, String> {
    if text == INHERIT { Ok(OrInherit(None)) } else { text.parse().map(|persist| OrInherit(Some(persist))) }
}

/// Parses a non-zero duration, such as `500ms` or `1h30m`.
pub fn duration(text: &str) -> Result<Duration, String> {
    match parse_duration_ms(text)? {
        0 => Err("the duration must be greater than 0".into()),
        ms => Ok(Duration::from_millis(ms)),
    }
}

/// Parses a database number.
pub fn database(text: &str) -> Result<u16, String> {
    text.parse().ok().filter(|number| *number < DATABASES).ok_or_else(|| format!("expected 0 to {}", DATABASES - 1))
}

/// Parses a version such as `0.3.0`, with an optional suffix. An upgrade to a mistyped version would wait forever.
pub fn version(text: &str) -> Result<String, String> {
    let numbers = text.split(['-', '+']).next().unwrap_or_default();
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    match numbers.split('.').count() == 3 && numbers.split('.').all(is_number) {
        true => Ok(text.to_string()),
        false => Err("expected three numbers, as printed by `dcache --version`, such as 0.3.0".into()),
    }
}

/// Parses a rate such as `40MiB/s` into bytes per second. `unlimited` is 0.
pub fn rate(text: &str) -> Result<u64, String> {
    match text {
        "unlimited" => Ok(0),
        _ => parse_size(text.strip_suffix("/s").unwrap_or(text)),
    }
}

/// Parses the duration of `--guard-p99` into microseconds. `off` is 0.
pub fn guard(text: &str) -> Result<u64, String> {
    match text {
        "off" => Ok(0),
        _ => parse_duration_ms(text).map(|ms| ms.saturating_mul(1000)),
    }
}

/// Validates a size and returns it unchanged as text.
pub fn size_text(text: &str) -> Result<String, String> {
    parse_size(text).map(|_| text.to_string())
}

/// Parses a size into bytes, or `none`.
pub fn maybe_size(text: &str) -> Result<Maybe, String> {
    if text == "none" { Ok(Maybe(None)) } else { parse_size(text).map(|bytes| Maybe(Some(bytes))) }
}

/// Parses a duration into milliseconds, or `none`.
pub fn maybe_duration(text: &str) -> Result<Maybe, String> {
    if text == "none" { Ok(Maybe(None)) } else { parse_duration_ms(text).map(|ms| Maybe(Some(ms))) }
}

/// Parses a TTL jitter percentage such as `10%`, or `none`.
pub fn maybe_percent(text: &str) -> Result<Maybe, String> {
    if text == "none" {
        return Ok(Maybe(None));
    }
    let percent = text.strip_suffix('%').unwrap_or(text).parse().ok();
    match percent.filter(|percent| (1..=TTL_JITTER_PERCENT_MAX).contains(percent)) {
        Some(percent) => Ok(Maybe(Some(percent))),
        None => Err(format!("expected a percentage from 1 to {TTL_JITTER_PERCENT_MAX}, or none")),
    }
}

/// Validates a rule that derives a tag from a key's name, `none` or [`INHERIT`], and returns it unchanged.
pub fn tag_rule(text: &str) -> Result<String, String> {
    if text != "none" && text != INHERIT {
        text.parse::<TagRule>()?;
    }
    Ok(text.to_owned())
}

/// Parses a node count of up to `REPLICAS_MAX + 1`, or `none`. The extra one allows for counts that include the
/// primary.
pub fn maybe_replicas(text: &str) -> Result<Maybe, String> {
    if text == "none" {
        return Ok(Maybe(None));
    }
    match text.parse().ok().filter(|number| *number <= u64::from(REPLICAS_MAX) + 1) {
        Some(number) => Ok(Maybe(Some(number))),
        None => Err(format!("expected a number up to {}, or none", REPLICAS_MAX + 1)),
    }
}

/// Like [`words`], and also accepts [`INHERIT`].
pub fn words_or_inherit<T: Copy + Send + Sync + 'static, const N: usize>(
    all: [T; N],
    name: fn(T) -> &'static str,
) -> impl TypedValueParser<Value = OrInherit<T>> {
    let of = move |word: String| OrInherit(all.into_iter().find(|value| name(*value) == word));
    PossibleValuesParser::new(all.map(name).into_iter().chain([INHERIT])).map(of)
}

/// Returns a parser that accepts the `name` of any value in `all`.
pub fn words<T: Copy + Send + Sync + 'static, const N: usize>(
    all: [T; N],
    name: fn(T) -> &'static str,
) -> impl TypedValueParser<Value = T> {
    let of = move |word: String| all.into_iter().find(|value| name(*value) == word);
    PossibleValuesParser::new(all.map(name)).try_map(move |word| of(word).ok_or("unknown value"))
}
