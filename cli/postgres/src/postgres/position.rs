//! Positions in the WAL, and snapshots of running transactions.

use super::PgError;
use serde::Deserialize;
use std::fmt;
use std::str::FromStr;

/// A log sequence number: a byte position in the WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct Lsn(pub u64);

/// The result of `pg_current_snapshot()`.
#[derive(Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// All earlier transactions have ended.
    pub xmin: u64,
    /// No transaction from this one on has ended.
    xmax: u64,
    running: Vec<u64>,
}

impl TryFrom<String> for Lsn {
    type Error = PgError;

    fn try_from(text: String) -> Result<Lsn, PgError> {
        let half = |digits| u32::from_str_radix(digits, 16).ok().map(u64::from);
        let position = text.split_once('/').and_then(|(high, low)| Some(half(high)? << 32 | half(low)?));

        position.map(Lsn).ok_or_else(|| PgError::invalid(format_args!("the WAL position {text:?}")))
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 as u32)
    }
}

impl FromStr for Snapshot {
    type Err = PgError;

    fn from_str(text: &str) -> Result<Snapshot, PgError> {
        let numbers: Result<Vec<u64>, _> = text.split([':', ',']).filter(|it| !it.is_empty()).map(str::parse).collect();

        match numbers.as_deref() {
            Ok([xmin, xmax, running @ ..]) => Ok(Snapshot { xmin: *xmin, xmax: *xmax, running: running.to_vec() }),
            _ => Err(PgError::invalid(format_args!("the snapshot {text:?}"))),
        }
    }
}

impl Snapshot {
    /// Returns whether the transaction with this 32-bit ID, which has committed, is visible.
    pub fn shows(&self, xid: u32) -> bool {
        // PostgreSQL keeps all IDs in use within 2^31 of the newest.
        let distance = xid.wrapping_sub(self.xmax as u32) as i32;
        let wide = self.xmax.saturating_add_signed(distance.into());

        distance < 0 && !self.running.contains(&wide)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_round_trips() {
        let position = Lsn::try_from("1A/B374D848".to_string()).expect("it is valid");
        assert_eq!((position.0, position.to_string()), (0x1A_B374_D848, "1A/B374D848".into()));
    }

    #[test]
    fn snapshot_compares_across_the_wraparound() {
        let epoch = 1u64 << 32;
        let snapshot: Snapshot =
            format!("{}:{}:{},{}", epoch - 5, epoch + 9, epoch - 5, epoch + 4).parse().expect("valid");

        for (xid, is_shown) in
            [(u32::MAX - 9, true), (u32::MAX - 4, false), (u32::MAX, true), (4, false), (8, true), (9, false)]
        {
            assert_eq!(snapshot.shows(xid), is_shown, "{xid}");
        }
    }
}
