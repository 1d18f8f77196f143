//! The persistence mode of a namespace: never, on shutdown, periodically and on shutdown, or with every write.

use crate::size::parse_duration_ms;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// A persistence mode, written as `off`, `stop`, `log` or a duration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum Persist {
    /// Keys are never written to disk.
    #[default]
    Off,
    /// Keys are written to disk on graceful shutdown. A file is valid until its partition accepts a write.
    Stop,
    /// Keys are written on graceful shutdown, and whenever the newest file is older than this many milliseconds.
    Every(u64),
    /// Every change is appended to the node's write log before it is acknowledged.
    Log,
}

/// Allowed range of the persistence interval, in milliseconds. Each save writes all keys of the partition.
const INTERVAL_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=30 * 24 * 60 * 60 * 1_000;

impl Persist {
    /// The mode of a new node or cluster.
    pub const INITIAL: Option<Persist> = Some(Persist::Stop);

    /// Returns the persistence interval in milliseconds, or `None` if keys are not written periodically.
    pub fn every_ms(self) -> Option<u64> {
        match self {
            Persist::Every(ms) => Some(ms),
            Persist::Off | Persist::Stop | Persist::Log => None,
        }
    }

    /// Returns whether keys are written while the node is running.
    pub fn survives_crash(self) -> bool {
        matches!(self, Persist::Every(_) | Persist::Log)
    }
}

impl fmt::Display for Persist {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
        match self {
            Persist::Off => f.pad("off"),
            Persist::Stop => f.pad("stop"),
            Persist::Log => f.pad("log"),
            // Use the largest unit that divides the interval exactly, so that the text round-trips.
            Persist::Every(ms) => match units.iter().find(|(unit, _)| ms % unit == 0) {
                Some((unit, name)) => f.pad(&format!("{}{name}", ms / unit)),
                None => f.pad(&format!("{ms}ms")),
            },
        }
    }
}

impl FromStr for Persist {
    type Err = String;

    fn from_str(text: &str) -> Result<Persist, String> {
        match text {
            "off" | "none" => Ok(Persist::Off),
            "stop" => Ok(Persist::Stop),
            "log" => Ok(Persist::Log),
            _ => match parse_duration_ms(text) {
                Ok(ms) if INTERVAL_RANGE_MS.contains(&ms) => Ok(Persist::Every(ms)),
                Ok(_) => Err("the persistence interval must be 1s to 30d; otherwise use log, stop or off".into()),
                Err(_) => {
                    Err(format!("invalid persistence mode {text:?}; use a duration such as 15m, log, stop or off"))
                }
            },
        }
    }
}

impl From<Persist> for String {
    fn from(persist: Persist) -> String {
        persist.to_string()
    }
}

impl TryFrom<String> for Persist {
    type Error = String;

    fn try_from(text: String) -> Result<Persist, String> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persistence_mode_round_trips() {
        for (text, persist) in [
            ("off", Persist::Off),
            ("stop", Persist::Stop),
            ("log", Persist::Log),
            ("15m", Persist::Every(900_000)),
            ("90s", Persist::Every(90_000)),
            ("1500ms", Persist::Every(1_500)),
            ("30d", Persist::Every(30 * 86_400_000)),
        ] {
            assert_eq!((text.parse(), persist.to_string().as_str()), (Ok(persist), text));
            assert_eq!(serde_json::to_value(persist).expect("a string"), text);
        }
        assert_eq!("1h30m".parse(), Ok(Persist::Every(5_400_000)));
        for wrong in ["", "0s", "999ms", "31d", "sometimes"] {
            assert!(wrong.parse::<Persist>().is_err(), "{wrong}");
        }
    }
}
