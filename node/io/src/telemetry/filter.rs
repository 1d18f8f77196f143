//! Which lines the log takes: as the node was started, or something else for a while.

use super::directive;
use dcache_protocol::log::{LogFilter, LogLevel};
use parking_lot::Mutex;
use std::env::VarError;
use std::time::{Duration, Instant};
use tracing_subscriber::filter::Targets;

/// openraft logs its own workings at info; an operator's log is about the node.
const DEFAULT: &str = "info,openraft=off";

const FILTER_BYTES_MAX: usize = 1024;

/// Has the log take these lines from now on. False: there is no log any more.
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

/// Applies `DCACHE_LOG` to the newly installed subscriber and keeps `reload` for later changes.
pub fn installed(reload: SetFilter) {
    let (at_start, warnings) = startup_filter(std::env::var("DCACHE_LOG"));
    // Logged first, because the requested filter may hide warnings.
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    reload(directive::parse(&at_start).unwrap_or_else(|_| default()));
    *LOG.lock() = Some(FilterState { reload, at_start, changed: None });
}

/// Returns the usable directives of `DCACHE_LOG`, and a warning for each part that is ignored.
fn startup_filter(variable: Result<String, VarError>) -> (String, Vec<String>) {
    let text = match variable {
        Ok(text) => text,
        Err(VarError::NotPresent) => return (DEFAULT.into(), Vec::new()),
        Err(error) => return (DEFAULT.into(), vec![format!("ignoring DCACHE_LOG: {error}")]),
    };
    let (mut usable, mut warnings) = (Vec::new(), Vec::new());
    for part in text.split(',') {
        match directive::parse(part) {
            Ok(_) => usable.push(part),
            Err(error @ directive::Error::Span(_)) => warnings.push(format!("ignoring part of DCACHE_LOG: {error}")),
            Err(error) => return (DEFAULT.into(), vec![format!("ignoring DCACHE_LOG: {error}")]),
        }
    }
    (if usable.is_empty() { DEFAULT.into() } else { usable.join(",") }, warnings)
}

/// The directives that an operator's words stand for.
fn directives(words: &str) -> Result<String, String> {
    let words = words.trim();
    if words.len() > FILTER_BYTES_MAX {
        return Err(format!("a filter has at most {FILTER_BYTES_MAX} bytes"));
    }
    if let Ok(level) = words.parse::<LogLevel>() {
        // The libraries' own workings are of no use, and many.
        return Ok(match level {
            LogLevel::Debug | LogLevel::Trace => {
                format!("{DEFAULT},dcache={0},dcache_node={0},dcache_core={0}", level.as_str())
            }
            _ => format!("{},openraft=off", level.as_str()),
        });
    }
    // A misspelt level would be taken for a part of the program.
    let is_known = |part: &str| part.contains('=') || part.parse::<LogLevel>().is_ok();
    match words.split(',').map(str::trim).all(is_known) {
        true => Ok(words.into()),
        false => Err(format!(
            "{words:?} is neither error, warn, info, debug or trace nor a list like dcache_node=debug,info"
        )),
    }
}

/// Whether it is one that a node takes.
pub fn check(words: &str) -> Result<(), String> {
    directive::parse(&directives(words)?).map(drop).map_err(|error| error.to_string())
}

/// Takes other lines for a while; none: those of the start again.
pub fn change(words: Option<&str>, lasts: Duration) -> Result<(), String> {
    let changed = match words {
        Some(words) => Some(TemporaryFilter { filter: directives(words)?, until: Instant::now() + lasts }),
        None => None,
    };
    let mut log = LOG.lock();
    let log = log.as_mut().ok_or("this node has no log")?;
    let filter = changed.as_ref().map_or(&log.at_start, |changed| &changed.filter);
    let filter = directive::parse(filter).map_err(|error| error.to_string())?;
    if !(log.reload)(filter) {
        return Err("the log of this node has ended".into());
    }
    log.changed = changed;
    Ok(())
}

/// Goes back to the lines of the start when the time is over.
pub fn go_back_when_due() {
    let is_due = |log: &FilterState| log.changed.as_ref().is_some_and(|changed| Instant::now() >= changed.until);
    if LOG.lock().as_ref().is_some_and(is_due) {
        // What was taken once is taken again.
        let _ = change(None, Duration::ZERO);
        tracing::info!("the log is as it was at the start again");
    }
}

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
    fn a_level_is_about_this_program_and_a_slip_is_told() {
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
