//! Parses log filter directives such as `info,dcache_node=debug`.
//!
//! The syntax is that of `tracing_subscriber::EnvFilter`: a comma-separated list of `level`, `target`,
//! `target=level` and `target[{field}]=level`. Directives that select spans, by name or by field value, are
//! rejected. Only libraries create spans, and matching them requires a regular expression engine.

use tracing_subscriber::filter::{LevelFilter, Targets};

/// A directive that cannot be applied.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The directive selects spans.
    #[error("{0:?} filters by span, which is not supported; filter by module instead, as in openraft::core=debug")]
    Span(String),
    /// The directive is malformed.
    #[error("{0:?} is not a valid log filter; use off, error, warn, info, debug, trace or MODULE=LEVEL")]
    Invalid(String),
}

/// Parses a list of directives. An empty list disables logging.
pub fn parse(text: &str) -> Result<Targets, Error> {
    let directives = text.split(',').map(str::trim).filter(|directive| !directive.is_empty());
    let directives = directives.map(normalize).collect::<Result<Vec<_>, _>>()?;
    if directives.is_empty() {
        return Ok(Targets::new());
    }
    directives.join(",").parse().map_err(|_| Error::Invalid(text.into()))
}

/// Validates a directive and makes its level explicit.
///
/// `Targets` alone would take a span filter for a module name, and a missing level for `error` instead of `trace`.
fn normalize(directive: &str) -> Result<String, Error> {
    let invalid = || Error::Invalid(directive.into());
    if directive.parse::<LevelFilter>().is_ok() {
        return Ok(directive.into());
    }
    if !directive.starts_with(|first: char| first.is_alphanumeric() || "-:_[".contains(first)) {
        return Err(invalid());
    }
    let selector_end = match directive.split_once('[') {
        Some((target, rest)) => {
            let (scope, _) = rest.split_once(']').ok_or_else(invalid)?;
            let field = scope.strip_prefix('{').and_then(|scope| scope.strip_suffix('}'));
            match field {
                Some("") => return Err(invalid()),
                Some(name) if !name.contains('=') => target.len() + scope.len() + "[]".len(),
                _ => return Err(Error::Span(directive.into())),
            }
        }
        None => directive.find('=').unwrap_or(directive.len()),
    };
    let (selector, rest) = directive.split_at(selector_end);
    let level = match rest {
        "" | "=" => LevelFilter::TRACE,
        _ => rest.strip_prefix('=').and_then(|level| level.parse().ok()).ok_or_else(invalid)?,
    };
    Ok(format!("{selector}={level}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
    use tracing::{Event, Subscriber};
    use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

    struct Counter(Arc<AtomicUsize>);

    impl<S: Subscriber> Layer<S> for Counter {
        fn on_event(&self, _: &Event<'_>, _: Context<'_, S>) {
            self.0.fetch_add(1, Relaxed);
        }
    }

    /// Returns how many of four sample events pass `filter`.
    fn events_logged(filter: &str) -> usize {
        let count = Arc::new(AtomicUsize::new(0));
        let subscriber = tracing_subscriber::registry().with(Counter(count.clone())).with(parse(filter).expect(filter));
        tracing::subscriber::with_default(subscriber, || {
            tracing::error!(target: "app", "failed");
            tracing::info!(target: "library", "started");
            tracing::debug!(target: "app::net", peer = 1, "connected");
            tracing::trace!(target: "app::net", "polled");
        });
        count.load(Relaxed)
    }

    #[test]
    fn directives_select_events_like_env_filter() {
        let cases = [
            ("", 0),
            ("off", 0),
            ("INFO", 2),
            ("4", 3),
            ("info,", 2),
            ("info,library=off", 1),
            ("app", 3),
            ("app=", 3),
            ("app=trace,app=error", 1),
            ("app::net=off, trace", 2),
            ("[{peer}]=debug", 1),
            ("error,app[{peer}]", 2),
        ];
        for (filter, expected) in cases {
            assert_eq!(events_logged(filter), expected, "{filter:?}");
        }
    }

    #[test]
    fn span_filters_and_malformed_directives_are_rejected() {
        for span in ["[vote]", "openraft[vote]=debug", "[vote{term}]=debug", "[{term=1}]=debug"] {
            assert_eq!(parse(&format!("info,{span}")), Err(Error::Span(span.into())));
        }
        for malformed in ["app=loud", "=info", "app=info=debug", "app[", "app[{}]", "app[{peer}]debug", "*"] {
            assert_eq!(parse(&format!("info,{malformed}")), Err(Error::Invalid(malformed.into())));
        }
    }
}
