//! `dcache bundle create`: collects the cluster's state, metrics, events and logs into a support bundle.
//!
//! The bundle contains no keys, values or passwords. Anything that an unhealthy cluster cannot provide is skipped and
//! listed as missing.

use crate::args::bundle::BundleCreate;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::Printable;
use dcache_app::output::{Style, clean, paint};
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::VERSION;
use dcache_protocol::control::ClusterStatus;
use dcache_protocol::log::{LINES_MAX, LogLevel, LogQuery};
use dcache_protocol::size::format_size;
use dcache_protocol::text::escape_json;
use dcache_protocol::time::rfc3339_seconds;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct About {
    cluster: String,
    at: String,
    /// Version of the CLI that created the bundle.
    version: &'static str,
    files: Vec<String>,
    /// Items that could not be collected, each with the reason.
    missing: Vec<String>,
}

/// A support bundle that is being built as an in-memory tar.gz archive.
struct Bundle {
    archive: tar::Builder<GzEncoder<Vec<u8>>>,
    dir: String,
    at_unix_ms: u64,
    about: About,
}

impl Bundle {
    fn add(&mut self, name: &str, content: &[u8]) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.at_unix_ms / 1000);
        self.archive.append_data(&mut header, format!("{}/{name}", self.dir), content)?;
        self.about.files.push(name.into());
        Ok(())
    }

    fn add_json<T: Serialize>(
        &mut self,
        name: &str,
        result: std::result::Result<T, dcache_client::Error>,
    ) -> io::Result<()> {
        match result {
            Ok(result) => {
                let mut text = escape_json(&serde_json::to_vec_pretty::<dyn Printable>(&result)?).into_owned();
                text.push(b'\n');
                self.add(name, &text)
            }
            Err(error) => {
                self.lack(name, &error);
                Ok(())
            }
        }
    }

    fn lack(&mut self, what: &str, why: &dyn std::fmt::Display) {
        self.about.missing.push(format!("{what}: {why}"));
    }
}

pub async fn create(app: &App, args: &BundleCreate) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(&[], "Bundle", &["cluster", "at", "version", "file", "files", "missing"])?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    let status = control.cluster().await?;
    let at = rfc3339_seconds(status.at_unix_ms);

    let cluster = if status.name.is_empty() { "node".into() } else { status.name.clone() };
    let dir = format!("dcache-bundle-{cluster}-{}", at.replace([':', '-'], ""));
    let path = args.out.clone().unwrap_or_else(|| PathBuf::from(format!("{dir}.tar.gz")));
    let mut file = new_file(&path)?;

    let about = About { cluster, at, version: VERSION, files: Vec::new(), missing: Vec::new() };
    let archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    let mut bundle = Bundle { archive, dir, at_unix_ms: status.at_unix_ms, about };

    let written = fill(app, &control, status, &mut bundle).await.and_then(|()| {
        let Bundle { archive, about, .. } = bundle;
        let bytes = archive.into_inner()?.finish()?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        Ok((about, bytes.len()))
    });
    let (about, bytes) = written.map_err(|error| {
        let _ = std::fs::remove_file(&path);
        unwritable(&path, &error)
    })?;

    if app.out.is_machine() {
        #[derive(Serialize)]
        struct Created<'a> {
            file: String,
            #[serde(flatten)]
            about: &'a About,
        }
        app.out.object("Bundle", &Created { file: path.display().to_string(), about: &about })?;
    } else {
        for missing in &about.missing {
            app.out.status(&format!("{} skipped {}", paint(Style::Yellow, "!"), clean(missing)));
        }

        let sign = paint(Style::Green, "✔");
        let size = format_size(bytes as u64);
        app.out.status(&format!(
            "{sign} {} ({size}): cluster state, metrics, events and logs",
            clean(&path.display().to_string())
        ));
        app.out.status("  it contains the names of nodes, clients and users, but no keys, values or passwords");
    }

    Ok(if about.missing.is_empty() { Exit::Ok } else { Exit::Partial })
}

async fn fill(app: &App, control: &Control, status: ClusterStatus, bundle: &mut Bundle) -> io::Result<()> {
    bundle.add_json("doctor.json", control.checkup().await)?;
    bundle.add_json("partitions.json", control.partitions().await)?;
    bundle.add_json("namespaces.json", control.namespaces().await)?;
    bundle.add_json("operations.json", control.operations().await)?;
    bundle.add_json("events.json", control.events(0).await)?;
    bundle.add_json("certificates.json", control.certificates().await)?;
    bundle.add_json("log-filters.json", control.log_filters().await)?;

    for node in &status.nodes {
        let name = &node.name;
        if !node.reachable {
            bundle.lack(name, &"the node is not responding");
            continue;
        }

        let query = LogQuery { age_ms: None, level: LogLevel::Trace, limit: LINES_MAX };
        bundle.add_json(&format!("nodes/{name}/log.json"), control.log_lines(Some(name), query).await)?;

        let own = app.control_at(&[control.beside(&node.addresses.control)], app.global.timeout);
        let metrics = match own {
            Ok(own) => own.metrics().await.map_err(|error| error.to_string()),
            Err(error) => Err(error.message),
        };
        let file = format!("nodes/{name}/metrics.prom");
        match metrics {
            Ok(text) => bundle.add(&file, text.as_bytes())?,
            Err(why) => bundle.lack(&file, &why),
        }
    }

    bundle.add_json("cluster.json", Ok(status))?;
    let about = serde_json::to_vec_pretty(&bundle.about)?;
    bundle.add("about.json", &about)
}

/// Creates a file that only its owner can access. Fails if `path` already exists.
pub fn new_file(path: &Path) -> Result<std::fs::File> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    file.map_err(|error| unwritable(path, &error))
}

fn unwritable(path: &Path, error: &io::Error) -> CliError {
    CliError::failed(format!("cannot write {}", path.display())).why(error)
}
