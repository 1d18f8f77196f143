//! The log filter, which is set at startup and can be overridden temporarily.

use super::directive;
use dcache_protocol::log::{LogFilter, LogLevel};
use parking_lot::Mutex;
use std::env::VarError;
use std::time::{Duration, Instant};
use tracing_subscriber::filter::Targets;

/// The default filter. openraft is disabled because it logs internal details at the info level.
const DEFAULT: &str = "info,openraft=off";

const FILTER_BYTES_MAX: usize = 1024;

/// A callback that replaces the active filter. It returns `false` if the subscriber no longer exists.
type SetFilter = Box<dyn Fn(Targets) -> bool + Send>;

static LOG: Mutex<Option<FilterState>> = Mutex::new(None);

struct FilterState {
    reload: SetFilter,
    at_start: String,
    changed: Option<TemporaryFilter>,
}

#[derive(Clone)]
struct TemporaryFilter {
    filter: String,
    until: Instant,
}

/// Returns the filter that applies until [`installed`] has read `DCACHE_LOG`.
pub fn default() -> Targets {
    directive::parse(DEFAULT).unwrap_or_default()
}

/// Applies `DCACHE_LOG`, or else `level`, to the newly installed subscriber and keeps `reload` for later changes.
pub fn installed(reload: SetFilter, level: Option<&str>) {
    let or_level = |error| level.map(|level| format!("{level},openraft=off")).ok_or(error);
    let (at_start, warnings) = startup_filter(std::env::var("DCACHE_LOG").or_else(or_level));
    // Logged first, because the requested filter may hide warnings.
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    reload(directive::parse(&at_start).unwrap_or_else(|_| default()));
    *LOG.lock() = Some(FilterState { reload, at_start, changed: None });
}

/// Returns a warning for each part of `DCACHE_LOG` that is ignored.
pub fn startup_warnings() -> Vec<String> {
    startup_filter(std::env::var("DCACHE_LOG")).1
}

/// Returns the usable directives of `DCACHE_LOG`, and a warning for each part that is ignored.
fn startup_filter(variable: Result<String, VarError>) -> (String, Vec<String>) {
    let text = match variable {
        Ok(text) => text,
        Err(VarError::NotPresent) => return (DEFAULT.into(), Vec::new()),
        Err(error) => return (DEFAULT.into(), vec![format!("ignoring DCACHE_LOG: {error}")]),
    };

    let mut usable = Vec::new();
    let mut warnings = Vec::new();
    for part in text.split(',') {
        match directive::parse(part) {
            Ok(_) => usable.push(part),
            Err(error @ directive::Error::Span(_)) => warnings.push(format!("ignoring part of DCACHE_LOG: {error}")),
            Err(error) => return (DEFAULT.into(), vec![format!("ignoring DCACHE_LOG: {error}")]),
        }
    }

    let filter = if usable.is_empty() { DEFAULT.into() } else { usable.join(",") };
    (filter, warnings)
}

/// Converts an operator's input, either a level or a list of directives, to filter directives.
fn directives(words: &str) -> Result<String, String> {
    let words = words.trim();
    if words.len() > FILTER_BYTES_MAX {
        return Err(format!("the filter must be at most {FILTER_BYTES_MAX} bytes"));
    }

    if let Ok(level) = words.parse::<LogLevel>() {
        // Raise the level only for dcache, because debug output from libraries is verbose and rarely useful.
        return Ok(match level {
            LogLevel::Debug | LogLevel::Trace => {
                format!("{DEFAULT},dcache={0},dcache_node={0},dcache_core={0}", level.as_str())
            }
            _ => format!("{},openraft=off", level.as_str()),
        });
    }

    // Reject bare words that are not levels, because a misspelt level would be parsed as a module name.
    let is_known = |part: &str| part.contains('=') || part.parse::<LogLevel>().is_ok();
    match words.split(',').map(str::trim).all(is_known) {
        true => Ok(words.into()),
        false => Err(format!(
            "invalid log filter {words:?}: use error, warn, info, debug, trace, or a list such as \
                 dcache_node=debug,info"
        )),
    }
}

/// Validates a filter without applying it.
pub fn check(words: &str) -> Result<(), String> {
    directive::parse(&directives(words)?).map(drop).map_err(|error| error.to_string())
}

/// Applies the filter `words` for the duration `lasts`. `None` restores the startup filter.
pub fn change(words: Option<&str>, lasts: Duration) -> Result<(), String> {
    let changed = match words {
        Some(words) => Some(TemporaryFilter { filter: directives(words)?, until: Instant::now() + lasts }),
        None => None,
    };

    let mut log = LOG.lock();
    let log = log.as_mut().ok_or("logging is not initialized on this node")?;
    let filter = changed.as_ref().map_or(&log.at_start, |changed| &changed.filter);
    let filter = directive::parse(filter).map_err(|error| error.to_string())?;
    if !(log.reload)(filter) {
        return Err("logging has shut down on this node".into());
    }

    log.changed = changed;
    Ok(())
}

/// Restores the startup filter if the temporary filter has expired.
pub fn go_back_when_due() {
    let is_due = |log: &FilterState| log.changed.as_ref().is_some_and(|changed| Instant::now() >= changed.until);
    if LOG.lock().as_ref().is_some_and(is_due) {
        // The startup filter was accepted before, so it is still valid.
        let _ = change(None, Duration::ZERO);
        tracing::info!("restored the startup log filter");
    }
}

/// Returns the active filter and, if it is temporary, the time until it expires.
pub fn in_force() -> LogFilter {
    let log = LOG.lock();
    let Some(log) = log.as_ref() else { return LogFilter::default() };
    let left = |changed: &TemporaryFilter| changed.until.saturating_duration_since(Instant::now()).as_millis() as u64;
    LogFilter {
        filter: log.changed.as_ref().map_or(&log.at_start, |changed| &changed.filter).clone(),
        back_in_ms: log.changed.as_ref().map(left),
        node: String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_expand_and_typos_are_rejected() {
        assert_eq!(directives(" WARN "), Ok("warn,openraft=off".into()));
        assert!(
            directives("debug").is_ok_and(|filter| filter.starts_with("info,") && filter.contains("dcache_node=debug"))
        );
        assert_eq!(directives("dcache_node=trace,info"), Ok("dcache_node=trace,info".into()));
        for slip in ["debgu", "", "info,", "dcache_node"] {
            assert!(directives(slip).is_err(), "{slip:?}");
        }
        assert!(check("dcache_node=loud").is_err());
        assert!(check(&"a=info,".repeat(1000)).is_err());
    }

    #[test]
    fn startup_warns_about_ignored_directives() {
        assert_eq!(startup_filter(Err(VarError::NotPresent)), (DEFAULT.into(), vec![]));
        for valid in ["", "debug,openraft=off"] {
            assert_eq!(startup_filter(Ok(valid.into())), (valid.into(), vec![]));
        }
        for (given, applied, culprit) in [
            ("debug,openraft[vote]=trace", "debug", "openraft[vote]=trace"),
            ("[vote]=trace", DEFAULT, "[vote]=trace"),
            ("debug,dcache_node=loud", DEFAULT, "dcache_node=loud"),
        ] {
            let (filter, warnings) = startup_filter(Ok(given.into()));
            assert_eq!(filter, applied);
            assert!(matches!(&warnings[..], [warning] if warning.contains(culprit)), "{warnings:?}");
        }
    }
}
