//! Parsing and formatting of human-readable sizes (`2GiB`, `512 MB`, `64k`) and durations (`10m`, `1h 30m`, `250ms`).

use bytesize::ByteSize;

/// Maximum size, which fits a signed 64-bit integer.
const SIZE_BYTES_MAX: u64 = 9_000_000_000_000_000_000;

/// Parses a number with an optional, case-insensitive unit into bytes.
///
/// As in Redis, `k`, `m` and `g` are powers of 1000. `KB` is also 1000, while `Ki` and `KiB` are 1024.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let text = text.trim();

    match text.parse() {
        Ok(ByteSize(bytes @ ..=SIZE_BYTES_MAX)) => Ok(bytes),
        Ok(_) => Err(format!("size {text:?} is out of range")),
        Err(_) => Err(format!("invalid size {text:?}; expected a value such as 256MiB or 2GiB")),
    }
}

/// Parses a duration into milliseconds.
///
/// The text is one or more numbers with units, optionally separated by spaces, such as `1h 30m`, `1.5h`, `10 min` or `2
/// weeks`. A bare number means seconds.
pub fn parse_duration_ms(text: &str) -> Result<u64, String> {
    let wrong = || format!("invalid duration {text:?}; expected a value such as 250ms, 30s, 10m, 2h, 1h30m or 7d");
    let mut rest = text.trim();
    if rest.is_empty() {
        return Err(wrong());
    }
    if let Ok(seconds) = rest.parse::<u64>() {
        return seconds.checked_mul(1000).ok_or_else(wrong);
    }
    let mut total: u64 = 0;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').ok_or_else(wrong)?;
        let number = &rest[..digits];
        rest = rest[digits..].trim_start();
        let letters = rest.find(|c: char| !c.is_alphabetic()).unwrap_or(rest.len());
        let factor = unit_ms(&rest[..letters]).ok_or_else(wrong)?;
        rest = rest[letters..].trim_start();
        let ms = scaled(number, factor).ok_or_else(wrong)?;
        total = total.checked_add(ms).ok_or_else(wrong)?;
    }
    Ok(total)
}

/// Returns the length of a time unit in milliseconds. A bare `M` is rejected, because it could mean months.
fn unit_ms(unit: &str) -> Option<u64> {
    let lower = unit.to_lowercase();
    Some(match lower.as_str() {
        _ if unit == "M" => return None,
        "ms" | "msec" | "msecs" | "millis" | "millisecond" | "milliseconds" => 1,
        "s" | "sec" | "secs" | "second" | "seconds" => 1000,
        "m" | "min" | "mins" | "minute" | "minutes" => 60_000,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3_600_000,
        "d" | "day" | "days" => 86_400_000,
        "w" | "week" | "weeks" => 7 * 86_400_000,
        _ => return None,
    })
}

/// Multiplies an integer or decimal `number` by `factor`. Returns `None` if it is invalid, too large, or nonzero but
/// rounds to 0.
fn scaled(number: &str, factor: u64) -> Option<u64> {
    if let Ok(whole) = number.parse::<u64>() {
        return whole.checked_mul(factor);
    }
    let exact: f64 = number.parse().ok()?;
    let ms = (exact * factor as f64).round();
    let is_lost = ms == 0.0 && exact > 0.0;
    // An `f64` represents every integer up to 2^53 exactly.
    (!is_lost && (0.0..=9.0e15).contains(&ms)).then_some(ms as u64)
}

/// Formats a size with binary units and at most three significant digits, such as `1.50 GiB`.
pub fn format_size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 999.5 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    match value {
        _ if unit == 0 => format!("{bytes} B"),
        v if v >= 99.95 => format!("{v:.0} {}", UNITS[unit]),
        v if v >= 9.995 => format!("{v:.1} {}", UNITS[unit]),
        v => format!("{v:.2} {}", UNITS[unit]),
    }
}

/// Formats a count with SI prefixes and at most three significant digits, such as `1.21M`.
pub fn format_count(count: f64) -> String {
    const UNITS: [&str; 5] = ["", "k", "M", "G", "T"];
    let mut value = count;
    let mut unit = 0;
    while value >= 999.5 && unit + 1 < UNITS.len() {
        value /= 1000.0;
        unit += 1;
    }
    match value {
        v if unit == 0 && (v.fract() == 0.0 || v >= 99.95) => format!("{v:.0}"),
        v if v >= 99.95 => format!("{v:.0}{}", UNITS[unit]),
        v if v >= 9.995 => format!("{v:.1}{}", UNITS[unit]),
        v if unit == 0 => format!("{v:.1}"),
        v => format!("{v:.2}{}", UNITS[unit]),
    }
}

/// Formats a duration with its two largest units, such as `9m41s`, `21d4h` or `250ms`.
pub fn format_duration_ms(ms: u64) -> String {
    if ms < 1000 {
        return format!("{ms}ms");
    }
    let seconds = ms / 1000;
    let units = [(86_400, "d"), (3_600, "h"), (60, "m"), (1, "s")];
    let first = units.iter().position(|(size, _)| seconds >= *size).unwrap_or(units.len() - 1);
    let (size, name) = units[first];
    let mut text = format!("{}{name}", seconds / size);
    if let Some((next_size, next_name)) = units.get(first + 1) {
        let rest = seconds % size / next_size;
        if rest > 0 {
            text.push_str(&format!("{rest}{next_name}"));
        }
    }
    text
}

/// Formats a setting's size so that it parses to the same value.
pub fn format_exact_size(bytes: u64) -> String {
    let text = format_size(bytes);
    if parse_size(&text) == Ok(bytes) { text } else { format!("{bytes} B") }
}

/// Formats a setting's duration so that it parses to the same value.
pub fn format_exact_duration_ms(ms: u64) -> String {
    let text = format_duration_ms(ms);
    if parse_duration_ms(&text) == Ok(ms) { text } else { format!("{ms}ms") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_parse_and_format() {
        assert_eq!(parse_size("256MiB"), Ok(268_435_456));
        assert_eq!(parse_size("1.5 GiB"), Ok(1_610_612_736));
        assert_eq!(parse_size("100k"), Ok(100_000));
        for (text, bytes) in [("7", 7), ("7 b", 7), ("1.5", 1), ("2mb", 2_000_000), ("2Ki", 2048), ("1tib", 1 << 40)] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        assert!(parse_size("-1").is_err() && parse_size("1,5GiB").is_err() && parse_size("99999999TiB").is_err());
        assert!(parse_size("lots").is_err() && parse_size("3 apples").is_err() && parse_size("").is_err());
        assert_eq!(format_size(268_435_456), "256 MiB");
        assert_eq!(format_size(1_610_612_736), "1.50 GiB");
        assert_eq!(format_size(1000), "0.98 KiB");
        assert_eq!(format_size(12), "12 B");
    }

    #[test]
    fn durations_parse_and_format() {
        assert_eq!(parse_duration_ms("1h30m"), Ok(5_400_000));
        assert_eq!(parse_duration_ms("250ms"), Ok(250));
        assert_eq!(parse_duration_ms("30"), Ok(30_000));
        assert!(
            parse_duration_ms("").is_err() && parse_duration_ms("5 apples").is_err() && parse_duration_ms("h").is_err()
        );
        let same =
            [("10 min", "10m"), ("10sec", "10s"), ("1h 30m", "90m"), ("1.5h", "90m"), ("2w", "14d"), ("1 Day", "24h")];
        for (text, plain) in same {
            assert_eq!(parse_duration_ms(text), parse_duration_ms(plain), "{text}");
        }
        for wrong in ["1h30", "10M", "0.0001ms", "1.2.3s", ".s", "-5s", "1,5h", "99999999999999w", "10 m in"] {
            assert!(parse_duration_ms(wrong).is_err(), "{wrong}");
        }
        assert_eq!(format_duration_ms(581_221), "9m41s");
        assert_eq!(format_duration_ms(21 * 86_400_000 + 4 * 3_600_000), "21d4h");
        assert_eq!(format_duration_ms(60_000), "1m");
    }

    #[test]
    fn counts_format_with_si_prefixes() {
        assert_eq!(format_count(0.0), "0");
        assert_eq!(format_count(31_240.0), "31.2k");
        assert_eq!(format_count(1_612_000.0), "1.61M");
        assert_eq!(format_count(212.0), "212");
        assert_eq!(format_count(3.25), "3.2");
    }
}
