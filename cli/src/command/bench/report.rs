//! The benchmark report: printing it as a table or JSON, saving it, and comparing it with an earlier run.

use super::{BenchCounts, BenchPlan};
use crate::args::bench::Workload;
use dcache_app::error::{CliError, Result};
use dcache_app::output::format_us;
use dcache_app::output::{Column, Output, Style, Table, clean, paint};
use dcache_base::new_file::write_private;
use dcache_protocol::control::Envelope;
use dcache_protocol::size::{format_count, format_duration_ms, format_size};
use dcache_protocol::text::{counted, counted_as};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub const KIND: &str = "BenchReport";

/// The columns of the report table. The last two appear only with `--compare`.
pub const COLUMNS: &[Column] = &[
    Column::new("METRIC", "name of the metric"),
    Column::new("NOW", "value in this run").number(),
    Column::new("BEFORE", "with --compare: value in the saved run").number(),
    Column::new("CHANGE", "with --compare: change since the saved run").number(),
];

pub const FIELDS: &[&str] = &[
    "settings",
    "atUnixMs",
    "measuredMs",
    "rate (completed requests per second)",
    "latencyUs (p50, p90, p99, p999, longest)",
    "reads",
    "hits",
    "writes",
    "errors (by error code)",
    "unsent (requests that were due but never sent)",
    "bytesSent",
    "bytesReceived",
    "generatorBusy (0 to 1)",
    "generatorDelayed (0 to 1)",
    "before (with --compare)",
];

/// Fraction of time running or waiting for a CPU at which the load generator counts as the bottleneck.
const BUSY: f64 = 0.9;

/// Fraction of time waiting for a CPU at which the report warns that the load generator inflated the latencies.
const DELAYED: f64 = 0.1;

/// Fraction of the target rate below which the report warns that the cluster did not keep up.
const REACHED: f64 = 0.99;

/// Maximum number of bytes read from a saved report. A typical report is about 1 kB.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The settings of a run. Results are comparable only if their settings are equal.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BenchSettings {
    workload: Workload,
    clients: u32,
    pipeline: usize,
    duration_ms: u64,
    /// Target requests per second. `None` for a closed loop.
    #[serde(default)]
    rate: Option<u32>,
    keys: u32,
    value_bytes: usize,
    zipf: f64,
    gateways: usize,
}

impl BenchSettings {
    pub fn new(plan: &BenchPlan, gateways: usize) -> BenchSettings {
        BenchSettings {
            workload: plan.workload,
            clients: plan.clients,
            pipeline: plan.pipeline,
            duration_ms: plan.duration.as_millis() as u64,
            rate: plan.rate,
            keys: plan.data.keys,
            value_bytes: plan.data.value.len(),
            zipf: plan.exponent,
            gateways,
        }
    }
}

impl fmt::Display for BenchSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let workload = match self.workload {
            Workload::Read => "GET",
            Workload::Write => "SET",
            Workload::Mixed => "9 GET to 1 SET",
        };
        let size = format_size(self.value_bytes as u64);
        let order = if self.zipf > 0.0 { format!("Zipf {}", self.zipf) } else { "uniform".into() };
        let duration = format_duration_ms(self.duration_ms);

        writeln!(f, "{workload}, {} of {size} ({order}), {duration}", counted(self.keys, "key"))?;
        writeln!(f, "{}, pipeline {}, gateways: {}", counted(self.clients, "client"), self.pipeline, self.gateways)?;
        match self.rate {
            Some(rate) => {
                write!(
                    f,
                    "open loop: {rate} requests per second; latency is measured from each request's scheduled \
                     time"
                )
            }
            None => {
                f.write_str("closed loop: a stalled cluster gets fewer requests, so latency is understated; see --rate")
            }
        }
    }
}

/// Latency percentiles, in microseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BenchLatency {
    p50: f64,
    p90: f64,
    p99: f64,
    p999: f64,
    longest: f64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BenchReport {
    settings: BenchSettings,
    at_unix_ms: u64,
    measured_ms: u64,
    rate: f64,
    /// Latency percentiles. `None` if no latency was recorded.
    latency_us: Option<BenchLatency>,
    reads: u64,
    hits: u64,
    writes: u64,
    errors: BTreeMap<String, u64>,
    unsent: u64,
    bytes_sent: u64,
    bytes_received: u64,
    generator_busy: f64,
    /// Share of the time spent waiting for a CPU, if the system reports it.
    generator_delayed: Option<f64>,
}

impl BenchReport {
    pub fn new(settings: BenchSettings, measured: &BenchCounts) -> BenchReport {
        let tally = &measured.tally;
        let us = |time: Duration| time.as_nanos() as f64 / 1000.0;
        let at = |share| tally.waits.quantile(share).map(us);
        let latency = || {
            Some(BenchLatency {
                p50: at(0.5)?,
                p90: at(0.9)?,
                p99: at(0.99)?,
                p999: at(0.999)?,
                longest: us(tally.waits.longest()?),
            })
        };
        let round = |value: f64, digits: f64| (value * digits).round() / digits;

        BenchReport {
            settings,
            at_unix_ms: SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64),
            measured_ms: measured.took.as_millis() as u64,
            rate: round(tally.done() as f64 / measured.took.as_secs_f64().max(0.001), 10.0),
            latency_us: latency(),
            reads: tally.reads,
            hits: tally.hits,
            writes: tally.writes,
            errors: tally.errors.clone(),
            unsent: tally.unsent,
            bytes_sent: tally.bytes_sent,
            bytes_received: tally.bytes_received,
            generator_busy: round(measured.load.ran, 1000.0),
            generator_delayed: measured.load.delayed.map(|share| round(share, 1000.0)),
        }
    }

    pub fn load(path: &Path) -> Result<BenchReport> {
        let failed = |why: String| {
            CliError::usage(format!("cannot compare with {}", path.display()))
                .why(why)
                .hint("create a file to compare with: dcache bench --save FILE")
        };
        let text = File::open(path).and_then(|file| dcache_base::text::read(file, FILE_BYTES_MAX));
        let text = text.map_err(|error| failed(error.to_string()))?;
        let envelope: Envelope<BenchReport> = serde_json::from_str(&text).map_err(|error| failed(error.to_string()))?;
        Ok(envelope.body)
    }

    pub fn save(&self, path: &Path) -> Result<()> {
        let failed = |why: String| CliError::failed(format!("cannot write {}", path.display())).why(why);
        let text =
            serde_json::to_string_pretty(&Envelope::new(KIND, self)).map_err(|error| failed(error.to_string()))?;
        write_private(path, format!("{text}\n").as_bytes()).map_err(|error| failed(error.to_string()))
    }

    pub fn print(&self, out: &Output, before: Option<&BenchReport>) -> Result<()> {
        #[derive(Serialize)]
        struct Compared<'a> {
            #[serde(flatten)]
            now: &'a BenchReport,
            #[serde(skip_serializing_if = "Option::is_none")]
            before: Option<&'a BenchReport>,
        }
        if out.is_machine() {
            out.object(KIND, &Compared { now: self, before })?;
        } else {
            out.table(&self.table(before))?;
        }
        for note in self.notes(before) {
            out.status(&format!("{} {note}", paint(Style::Yellow, "!")));
        }
        Ok(())
    }

    fn table(&self, before: Option<&BenchReport>) -> Table {
        let mut table = Table::new(if before.is_some() { COLUMNS } else { &COLUMNS[..2] });
        let earlier = before.map(BenchReport::metrics);
        for (index, metric) in self.metrics().into_iter().enumerate() {
            let mut row = vec![metric.name.to_string(), metric.text()];
            if let Some(earlier) = earlier.as_ref().map(|metrics| &metrics[index]) {
                row.extend([earlier.text(), change(earlier.value, metric.value)]);
            }
            table.row(row);
        }

        for (code, times) in &self.errors {
            let mut row = vec![format!("  {}", clean(code)), times.to_string()];
            if let Some(before) = before {
                row.extend([before.errors.get(code).copied().unwrap_or_default().to_string(), String::new()]);
            }
            table.row(row);
        }
        table
    }

    /// Returns the rows of the report. Every report has the same rows in the same order.
    fn metrics(&self) -> Vec<Metric> {
        let metric = |name, value, show| Metric { name, value, show };
        let of = |pick: fn(&BenchLatency) -> f64| self.latency_us.as_ref().map(pick);
        let hit_ratio = (self.reads > 0).then(|| self.hits as f64 / self.reads as f64);
        vec![
            metric("requests/s", Some(self.rate), format_count),
            metric("target rate", self.settings.rate.map(f64::from), format_count),
            metric("p50", of(|latency| latency.p50), format_us),
            metric("p90", of(|latency| latency.p90), format_us),
            metric("p99", of(|latency| latency.p99), format_us),
            metric("p99.9", of(|latency| latency.p999), format_us),
            metric("longest", of(|latency| latency.longest), format_us),
            metric("hit ratio", hit_ratio, |ratio| format!("{ratio:.3}")),
            metric("sent", Some(self.bytes_sent as f64), |bytes| format_size(bytes as u64)),
            metric("received", Some(self.bytes_received as f64), |bytes| format_size(bytes as u64)),
            metric("generator busy", Some(self.generator_busy), |busy| format!("{:.0}%", busy * 100.0)),
            metric("generator delayed", self.generator_delayed, |share| format!("{:.0}%", share * 100.0)),
            metric("errors", Some(self.errors.values().sum::<u64>() as f64), |errors| format!("{errors:.0}")),
        ]
    }

    /// Returns warnings that affect how the results should be interpreted.
    fn notes(&self, before: Option<&BenchReport>) -> Vec<String> {
        let mut notes = Vec::new();
        let is_busy = self.generator_busy + self.generator_delayed.unwrap_or(0.0) >= BUSY;
        let requested = self.settings.rate.map(f64::from);
        let is_behind = requested.is_some_and(|requested| self.rate < requested * REACHED);

        if is_busy {
            notes.push(
                "the load generator was the bottleneck, not the cluster: run it on a machine with more \
                     CPUs, or on several machines"
                    .into(),
            );
        } else if is_behind {
            notes.push("the cluster did not keep up with the target rate".into());
        }

        if let Some(delayed) = self.generator_delayed.filter(|share| *share >= DELAYED) {
            notes.push(format!(
                "the load generator waited for a CPU {:.0} % of the time, which inflates the latencies: \
                     other processes are competing for the same CPUs",
                delayed * 100.0
            ));
        }

        if self.unsent > 0 {
            notes.push(format!(
                "{} due but never sent because all clients were waiting for replies; the \
                     latencies include their delay",
                counted_as(self.unsent, "request was", "requests were")
            ));
        }

        if before.is_some_and(|before| before.settings != self.settings) {
            notes.push(
                "the settings differ from those of the saved run, so the results are not directly comparable".into(),
            );
        }

        notes
    }
}

struct Metric {
    name: &'static str,
    value: Option<f64>,
    show: fn(f64) -> String,
}

impl Metric {
    fn text(&self) -> String {
        self.value.map_or_else(|| "-".into(), self.show)
    }
}

/// Formats the change from `before` to `now` as a percentage. Returns an empty string if it is undefined.
fn change(before: Option<f64>, now: Option<f64>) -> String {
    match (before, now) {
        (Some(before), Some(now)) if before == now => "=".into(),
        (Some(before), Some(now)) if before > 0.0 => format!("{:+.1}%", (now / before - 1.0) * 100.0),
        _ => String::new(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn report() -> BenchReport {
        let settings = BenchSettings {
            workload: Workload::Mixed,
            clients: 50,
            pipeline: 1,
            duration_ms: 10_000,
            rate: Some(1_000),
            keys: 10,
            value_bytes: 100,
            zipf: 0.0,
            gateways: 1,
        };
        let latency = BenchLatency { p50: 100.0, p90: 200.0, p99: 400.0, p999: 800.0, longest: 12_000.0 };

        BenchReport {
            settings,
            at_unix_ms: 1,
            measured_ms: 10_000,
            rate: 1_000.0,
            latency_us: Some(latency),
            reads: 9_000,
            hits: 4_500,
            writes: 1_000,
            errors: BTreeMap::new(),
            unsent: 0,
            bytes_sent: 2_048,
            bytes_received: 4_096,
            generator_busy: 0.25,
            generator_delayed: Some(0.0),
        }
    }

    #[test]
    fn saved_report_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("before.json");
        report().save(&path).unwrap();
        assert_eq!(BenchReport::load(&path).unwrap(), report());
        std::fs::write(&path, "{}").unwrap();
        let error = BenchReport::load(&path).unwrap_err();
        assert!(error.hints[0].contains("--save"), "{error:?}");
        assert!(BenchReport::load(&dir.path().join("nosuch")).is_err());
    }

    #[test]
    fn change_is_relative_to_saved_value() {
        assert_eq!(change(Some(200.0), Some(100.0)), "-50.0%");
        assert_eq!(change(Some(200.0), Some(300.0)), "+50.0%");
        assert_eq!(change(Some(5.0), Some(5.0)), "=");
        assert_eq!(change(Some(0.0), Some(5.0)), "");
        assert_eq!(change(None, Some(5.0)), "");
    }

    #[test]
    fn notes_identify_the_bottleneck() {
        let notes = |report: BenchReport, before: Option<BenchReport>| report.notes(before.as_ref()).join("\n");
        assert_eq!(notes(report(), Some(report())), "");
        let behind = BenchReport { rate: 900.0, unsent: 7, ..report() };
        let text = notes(behind.clone(), None);
        assert!(text.contains("did not keep up") && text.contains("7 requests were due"), "{text}");
        let busy = notes(BenchReport { generator_busy: 0.75, generator_delayed: Some(0.2), ..behind }, None);
        assert!(busy.contains("was the bottleneck") && busy.contains("20 % of the time"), "{busy}");
        assert!(!busy.contains("did not keep up"), "{busy}");
        let settings = BenchSettings { clients: 1, ..report().settings };
        assert!(notes(report(), Some(BenchReport { settings, ..report() })).contains("settings differ"));
    }
}
