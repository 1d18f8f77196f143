//! RFC 3339 formatting of wall-clock times.

use std::time::Duration;
use time::UtcDateTime;

/// Length in milliseconds of 400 years, after which the Gregorian calendar repeats.
const CYCLE_MS: u64 = 146_097 * 86_400_000;

/// Formats Unix milliseconds as a UTC timestamp, such as `2026-11-23T14:02:11.250Z`.
pub fn rfc3339(unix_ms: u64) -> String {
    // `time` stops at the year 9999, so whole calendar cycles are added to the year separately.
    let cycles = unix_ms / CYCLE_MS;
    let rest_ms = unix_ms % CYCLE_MS;
    let at = UtcDateTime::UNIX_EPOCH + Duration::from_millis(rest_ms);

    let (year, month, day) = at.to_calendar_date();
    let year = u64::from(year.unsigned_abs()) + 400 * cycles;
    let month = u8::from(month);
    let (hours, minutes, seconds, ms) = at.as_hms_milli();
    format!("{year:04}-{month:02}-{day:02}T{hours:02}:{minutes:02}:{seconds:02}.{ms:03}Z")
}

/// Formats Unix milliseconds as a UTC timestamp in whole seconds, such as `2026-11-23T14:02:11Z`.
pub fn rfc3339_seconds(unix_ms: u64) -> String {
    let text = rfc3339(unix_ms / 1000 * 1000);
    text.replace(".000Z", "Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_format_as_rfc3339() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(rfc3339(951_782_400_000), "2000-02-29T00:00:00.000Z");
        assert_eq!(rfc3339(1_795_442_531_250), "2026-11-23T14:02:11.250Z");
        assert_eq!(rfc3339_seconds(1_795_442_531_250), "2026-11-23T14:02:11Z");
    }

    #[test]
    fn years_beyond_9999_are_formatted() {
        assert_eq!(rfc3339(253_402_300_799_999), "9999-12-31T23:59:59.999Z");
        assert_eq!(rfc3339(253_402_300_800_000), "10000-01-01T00:00:00.000Z");
        assert_eq!(rfc3339(u64::MAX), "584556019-04-03T14:25:51.615Z");
    }
}
