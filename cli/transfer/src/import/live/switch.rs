//! `dcache import redis://HOST:PORT --switch`: pauses writes on the source, and has its live imports confirm that the
//! cluster holds the same keys, so that clients can switch over.
//!
//! The source is paused only once every import has finished its initial copy, and is resumed if the switch fails.

use super::address::SourceServer;
use super::channel::{CHANNEL, ImportMessage, SourceIdentity, Status, SwitchCheck, subscribe};
use super::connections::{SourceClient, field, offset_in};
use super::link::NAME;
use super::push::PushConnection;
use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Style, paint};
use dcache_app::signals::CliSignals;
use dcache_client::Value;
use dcache_protocol::text::counted_as;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Interval between requests to the imports.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Minimum and maximum time to wait for the imports to make themselves known.
const DISCOVERY_TIME: Duration = Duration::from_millis(300);
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the switch, allowing `time` for the initial copy and `time` for the check. If `pauses` is not set, the user has
/// stopped the source's writers.
pub async fn switch(app: &App, server: SourceServer, time: Duration, pauses: bool) -> Result<Exit> {
    let name = server.name.clone();
    let mut source = SourceClient::connect(server, app.global.timeout).await?;
    let info = source.expect(&["INFO", "replication"]).await?;
    if field(&info, "role") == Some("slave") {
        let [host, port] = ["master_host", "master_port"].map(|name| field(&info, name).unwrap_or_default());
        return Err(CliError::new(Exit::Conflict, format!("cannot switch at {name}, because it is a replica"))
            .why("its primary would keep accepting writes")
            .hint(format!(
                "leave the import running, and pause the primary: dcache import redis://{host}:{port} --switch"
            )));
    }

    let channel = subscribe(app).await?;
    let identity = source.identity().await?;
    let mut imports = Imports { channel, source: identity, id: rand::random(), statuses: BTreeMap::new() };
    imports.discover(imports_in(&info)).await?;
    imports.wait(None, Instant::now(), time).await.map_err(|error| error.hint("the source was not paused"))?;

    let mut signals = CliSignals::listen()?;
    let begun = Instant::now();
    if pauses {
        source.expect(&["CLIENT", "PAUSE", &time.as_millis().to_string(), "WRITE"]).await.map_err(|error| {
            error.hint("if the source cannot pause writes, stop its writers yourself and add --no-pause")
        })?;
    }

    let checked = async {
        let offset = offset_in(&source.expect(&["INFO", "replication"]).await?).unwrap_or_default();
        imports.wait(Some(SwitchCheck { id: rand::random(), offset }), begun, time).await
    };
    let ended = tokio::select! {
        checked = checked => checked,
        signal = signals.next() => Err(CliError::new(signal, "the switch was interrupted")),
    };

    let left = time.saturating_sub(begun.elapsed()).as_secs();
    let compared = match ended {
        Ok(compared) => compared,
        Err(error) if !pauses => return Err(error),
        Err(error) => {
            source.disconnect();
            return Err(match source.expect(&["CLIENT", "UNPAUSE"]).await {
                Ok(_) => error.hint("writes on the source have been resumed"),
                Err(_) => error.hint(format!("the source refuses CLIENT UNPAUSE, so writes resume in {left} s")),
            });
        }
    };

    let sign = paint(Style::Green, "✔");
    app.out.status(&format!(
        "{sign} the cluster has caught up with all writes to {name}, and {} equal",
        counted_as(compared, "sampled key is", "sampled keys are")
    ));
    let pause = if pauses { format!("writes on the source stay paused for {left} s more: ") } else { String::new() };
    let others = if source.is_cluster { "run --switch for every other primary, then " } else { "" };
    app.out.status(&format!("{pause}{others}switch the clients over now"));
    app.out.next("once all clients have switched, stop the import with Ctrl-C");
    Ok(Exit::Ok)
}

/// The live imports of one source, as seen through the cluster.
struct Imports {
    channel: PushConnection,
    source: SourceIdentity,
    /// The ID of this process's requests.
    id: u64,
    /// The latest status of each import that has answered.
    statuses: BTreeMap<u64, Status>,
}

impl Imports {
    /// Waits until at least one import has answered, and at least the `listed` ones that the source has as replicas.
    async fn discover(&mut self, listed: usize) -> Result<()> {
        let begun = Instant::now();
        while begun.elapsed() < DISCOVERY_TIME || self.statuses.len() < listed.max(1) {
            if begun.elapsed() > DISCOVERY_TIMEOUT {
                let name = &self.source.name;
                return Err(match listed {
                    0 => CliError::new(Exit::NotFound, format!("no live import is connected to {name}"))
                        .hint(format!("dcache import redis://{name} --live")),
                    _ => CliError::new(Exit::Timeout, format!("an import of {name} does not respond"))
                        .why(format!("{listed} are connected to it, but {} answered", self.statuses.len()))
                        .hint("use the same cluster and dcache release as the import, and check its output"),
                });
            }
            self.poll(None).await?;
        }
        Ok(())
    }

    /// Waits until every import has passed `check`, or without a check, until none is loading. Gives up `time` after
    /// `begun`. Returns the number of keys that were compared.
    async fn wait(&mut self, check: Option<SwitchCheck>, begun: Instant, time: Duration) -> Result<u64> {
        loop {
            let name = &self.source.name;
            let mut compared = 0;
            let mut pending = None;
            for status in self.statuses.values() {
                match status {
                    Status::Failed(why) => {
                        let error =
                            CliError::new(Exit::Partial, format!("the cluster does not have the same keys as {name}"));
                        return Err(error.why(why).hint("do not switch the clients over; see the import's output"));
                    }
                    Status::Verified(keys) => compared += keys,
                    Status::Loading => pending = Some("it is still copying the source's keys"),
                    Status::Following(backlog) if check.is_some() => pending = Some(backlog),
                    Status::Following(_) => {}
                }
            }

            // A result that arrives after the pause has ended no longer describes the source.
            if begun.elapsed() >= time {
                return Err(CliError::new(
                    Exit::Timeout,
                    format!("the import of {name} did not finish its check in time"),
                )
                .why(format!("its last status was: {}", pending.unwrap_or("done, but too late")))
                .hint("check that the import is still running, and allow more time: --switch=5m"));
            }
            if pending.is_none() {
                return Ok(compared);
            }
            self.poll(check).await?;
        }
    }

    /// Sends a request, and collects answers for one interval.
    async fn poll(&mut self, check: Option<SwitchCheck>) -> Result<()> {
        let request = ImportMessage::Request { id: self.id, source: self.source.clone(), check };
        self.channel.call(&["PUBLISH", CHANNEL, &request.encode()?]).await?;
        let until = tokio::time::Instant::now() + POLL_INTERVAL;
        while let Ok(push) = tokio::time::timeout_at(until, self.channel.push()).await {
            if let Some(ImportMessage::Answer { id, import, status }) = ImportMessage::decode(&push?)
                && id == self.id
            {
                self.statuses.insert(import, status);
            }
        }
        Ok(())
    }
}

/// Returns the number of imports that a reply to `INFO replication` lists as replicas.
fn imports_in(info: &Value) -> usize {
    String::from_utf8_lossy(info.as_bytes().unwrap_or_default()).matches(&format!(":ip={NAME},")).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_imports_and_offset_from_info_replication() {
        let info = Value::Bulk(
            b"# Replication\r\nrole:master\r\nconnected_slaves:2\r\n\
            slave0:ip=10.0.0.7,port=6379,state=online,offset=900,lag=0\r\n\
            slave1:ip=dcache-import,port=0,state=online,offset=870,lag=1\r\nmaster_repl_offset:913\r\n"
                .to_vec(),
        );
        assert_eq!((imports_in(&info), offset_in(&info)), (1, Some(913)));
    }
}
