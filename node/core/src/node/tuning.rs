//! Redis's parameters for tuning its timer, defragmentation and eviction.
//!
//! dcache tunes these itself, so the values have no effect. Deployment tools set them and read them back, so `CONFIG`
//! validates and remembers them. As in Redis, a value belongs to one node and lasts until it restarts.

use self::Syntax::{Bytes, Clamped, Number, Switch};
use super::settings::{bytes_of, signed};

/// A parameter that has no effect.
#[derive(Debug)]
pub struct TuningParameter {
    /// The name in Redis.
    pub name: &'static str,
    pub(crate) default: &'static str,
    syntax: Syntax,
}

#[derive(Clone, Copy, Debug)]
enum Syntax {
    Switch,
    Bytes,
    /// A number within these bounds.
    Number(i64, i64),
    /// Any number that is not negative. It is adjusted to these bounds.
    Clamped(i64, i64),
}

const INT_MAX: i64 = i32::MAX as i64;

const fn parameter(name: &'static str, default: &'static str, syntax: Syntax) -> TuningParameter {
    TuningParameter { name, default, syntax }
}

/// All such parameters, with Redis's defaults and ranges.
pub const PARAMETERS: &[TuningParameter] = &[
    parameter("active-defrag-cycle-max", "25", Number(1, 99)),
    parameter("active-defrag-cycle-min", "1", Number(1, 99)),
    parameter("active-defrag-ignore-bytes", "104857600", Bytes),
    parameter("active-defrag-max-scan-fields", "1000", Number(1, i64::MAX)),
    parameter("active-defrag-threshold-lower", "10", Number(0, 1000)),
    parameter("active-defrag-threshold-upper", "100", Number(0, 1000)),
    parameter("active-expire-effort", "1", Number(1, 10)),
    parameter("activedefrag", "no", Switch),
    parameter("activerehashing", "yes", Switch),
    parameter("dynamic-hz", "yes", Switch),
    parameter("hz", "10", Clamped(1, 500)),
    parameter("jemalloc-bg-thread", "yes", Switch),
    parameter("lfu-decay-time", "1", Number(0, INT_MAX)),
    parameter("lfu-log-factor", "10", Number(0, INT_MAX)),
    parameter("maxmemory-eviction-tenacity", "10", Number(0, 100)),
    parameter("maxmemory-samples", "5", Number(1, INT_MAX)),
];

impl TuningParameter {
    /// Returns a value as `CONFIG GET` shows it, or Redis's reason for rejecting it.
    pub fn parse(&self, text: &str) -> Result<String, String> {
        let within = |min: i64, max: i64| match signed(text)? {
            number if (min..=max).contains(&number) => Ok(number),
            _ => Err(format!("argument must be between {min} and {max} inclusive")),
        };

        match self.syntax {
            Switch => match text.to_ascii_lowercase() {
                choice if choice == "yes" || choice == "no" => Ok(choice),
                _ => Err("argument must be 'yes' or 'no'".into()),
            },
            Bytes => Ok(bytes_of(text).ok_or("argument must be a memory value")?.to_string()),
            Number(min, max) => Ok(within(min, max)?.to_string()),
            Clamped(min, max) => Ok(within(0, INT_MAX)?.clamp(min, max).to_string()),
        }
    }
}
