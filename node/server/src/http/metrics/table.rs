//! An in-memory representation of metrics, shared by `/metrics` and the OpenTelemetry exporter.

use std::fmt::{self, Write};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    Counter,
    Gauge,
    Histogram,
    Untyped,
}

#[derive(Clone, Debug)]
pub enum MetricValue {
    Whole(u64),
    Real(f64),
    Buckets(HistogramBuckets),
}

/// The buckets, sum and count of one histogram.
#[derive(Clone, Debug)]
pub struct HistogramBuckets {
    /// The upper bound of each bucket, and the number of observations at or below it.
    pub cumulative: Vec<(f64, u64)>,
    pub sum: f64,
    pub count: u64,
}

/// One time series of a metric.
#[derive(Clone, Debug)]
pub struct Point {
    pub labels: Vec<(&'static str, String)>,
    pub value: MetricValue,
}

#[derive(Clone, Debug)]
pub struct Metric {
    pub name: &'static str,
    pub kind: MetricKind,
    pub help: &'static str,
    pub points: Vec<Point>,
}

/// All metrics of a node, in output order.
#[derive(Clone, Debug, Default)]
pub struct Metrics(pub Vec<Metric>);

impl Metrics {
    /// Adds an empty metric and returns it, so that the caller can add points.
    pub fn begin(&mut self, name: &'static str, kind: MetricKind, help: &'static str) -> &mut Metric {
        self.0.push(Metric { name, kind, help, points: Vec::new() });
        let last = self.0.len() - 1;
        &mut self.0[last]
    }

    /// Adds a metric without labels.
    pub fn one(&mut self, name: &'static str, kind: MetricKind, help: &'static str, value: impl Into<MetricValue>) {
        self.begin(name, kind, help).add(&[], value);
    }

    /// Renders the metrics in the Prometheus text format, version 0.0.4.
    pub fn text(&self) -> String {
        let mut text = String::new();
        for metric in &self.0 {
            // Writing to a `String` cannot fail.
            let _ = metric.write(&mut text);
        }
        text
    }
}

impl Metric {
    pub fn add(&mut self, labels: &[(&'static str, &str)], value: impl Into<MetricValue>) {
        let labels = labels.iter().map(|(label, text)| (*label, text.to_string())).collect();
        self.points.push(Point { labels, value: value.into() });
    }

    fn write(&self, text: &mut String) -> fmt::Result {
        let name = self.name;
        writeln!(text, "# HELP {name} {}\n# TYPE {name} {}", self.help, self.kind.name())?;
        for Point { labels, value } in &self.points {
            match value {
                MetricValue::Whole(value) => line(text, name, "", labels, None, value)?,
                MetricValue::Real(value) => line(text, name, "", labels, None, value)?,
                MetricValue::Buckets(buckets) => {
                    for (bound, count) in &buckets.cumulative {
                        line(text, name, "_bucket", labels, Some(&bound.to_string()), count)?;
                    }
                    line(text, name, "_bucket", labels, Some("+Inf"), &buckets.count)?;
                    line(text, name, "_sum", labels, None, &buckets.sum)?;
                    line(text, name, "_count", labels, None, &buckets.count)?;
                }
            }
        }
        Ok(())
    }
}

/// Writes one sample line. `bound` is the `le` label of a histogram bucket.
fn line(
    text: &mut String,
    name: &str,
    suffix: &str,
    labels: &[(&'static str, String)],
    bound: Option<&str>,
    value: &dyn fmt::Display,
) -> fmt::Result {
    write!(text, "{name}{suffix}")?;
    let labels = labels.iter().map(|(label, text)| (*label, text.as_str()));
    let mut separator = '{';
    for (label, value) in labels.chain(bound.map(|bound| ("le", bound))) {
        let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        write!(text, "{separator}{label}=\"{value}\"")?;
        separator = ',';
    }
    writeln!(text, "{} {value}", if separator == '{' { "" } else { "}" })
}

impl MetricKind {
    fn name(self) -> &'static str {
        match self {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
            MetricKind::Histogram => "histogram",
            MetricKind::Untyped => "untyped",
        }
    }
}

impl From<u64> for MetricValue {
    fn from(value: u64) -> MetricValue {
        MetricValue::Whole(value)
    }
}

impl From<u16> for MetricValue {
    fn from(value: u16) -> MetricValue {
        MetricValue::Whole(value.into())
    }
}

impl From<u32> for MetricValue {
    fn from(value: u32) -> MetricValue {
        MetricValue::Whole(value.into())
    }
}

impl From<usize> for MetricValue {
    fn from(value: usize) -> MetricValue {
        MetricValue::Whole(value as u64)
    }
}

impl From<f64> for MetricValue {
    fn from(value: f64) -> MetricValue {
        MetricValue::Real(value)
    }
}

impl From<HistogramBuckets> for MetricValue {
    fn from(buckets: HistogramBuckets) -> MetricValue {
        MetricValue::Buckets(buckets)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_prometheus_text_format() {
        let mut metrics = Metrics::default();
        let metric = metrics.begin("a_total", MetricKind::Counter, "Help.");
        metric.add(&[], 1u64);
        metric.add(&[("x", "q\"\\"), ("y", "2")], 0.5);
        let took = HistogramBuckets { cumulative: vec![(0.00001, 1), (1.0, 2)], sum: 4.25, count: 3 };
        metrics.begin("took_seconds", MetricKind::Histogram, "Time.").add(&[("x", "a")], took);
        assert_eq!(
            metrics.text(),
            "# HELP a_total Help.\n# TYPE a_total counter\na_total 1\na_total{x=\"q\\\"\\\\\",y=\"2\"} 0.5\n\
             # HELP took_seconds Time.\n# TYPE took_seconds histogram\ntook_seconds_bucket{x=\"a\",le=\"0.00001\"} 1\n\
             took_seconds_bucket{x=\"a\",le=\"1\"} 2\ntook_seconds_bucket{x=\"a\",le=\"+Inf\"} 3\ntook_seconds_sum{x=\"a\"} 4.25\n\
             took_seconds_count{x=\"a\"} 3\n"
        );
    }
}
