//! `dcache import redis://HOST:PORT --switch`: pauses writes on the source and waits for its live import to catch up,
//! so that clients can switch over.

use super::address::SourceServer;
use super::link::NAME;
use super::uncertain::field;
use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Style, paint};
use dcache_client::{Data, Value};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub async fn switch(app: &App, server: &SourceServer, time: Duration) -> Result<Exit> {
    let mut source = server.connect(app.global.timeout).await?;
    let (_, has) = replication(server, &mut source).await?;
    if has.is_none() {
        let error = CliError::new(Exit::NotFound, format!("no live import is connected to {}", server.name));
        return Err(error.hint(format!("dcache import redis://{} --live", server.name)));
    }
    let (begun, ms) = (Instant::now(), time.as_millis().to_string());
    server.request(&mut source, &["CLIENT", "PAUSE", &ms, "WRITE"]).await.map_err(|error| {
        error.hint(
            "servers older than 6.2 cannot pause writes: stop the writers yourself, then wait until the \
                 import is behind by 0 B",
        )
    })?;
    let (written, _) = replication(server, &mut source).await?;
    loop {
        match replication(server, &mut source).await?.1 {
            Some(has) if has >= written => break,
            Some(_) if begun.elapsed() < time => tokio::time::sleep(POLL_INTERVAL).await,
            has => {
                server.request(&mut source, &["CLIENT", "UNPAUSE"]).await?;
                let message = match has {
                    Some(has) => format!("the import of {} is still behind by {} bytes", server.name, written - has),
                    None => format!("the import of {} has stopped", server.name),
                };
                let error = CliError::new(Exit::Timeout, message).why("writes on the source have been resumed");
                return Err(error.hint("allow more time: --switch=5m"));
            }
        }
    }
    let left = time.saturating_sub(begun.elapsed());
    let sign = paint(Style::Green, "✔");
    app.out.status(&format!("{sign} the cluster has caught up with all writes to {}", server.name));
    app.out.status(&format!(
        "writes on the source stay paused for {} s more: switch the clients over now",
        left.as_secs()
    ));
    app.out.next("once all clients have switched, stop the import with Ctrl-C");
    Ok(Exit::Ok)
}

/// Returns the source's replication offset, and the offset that the import has acknowledged or `None` if no import is
/// connected.
async fn replication(server: &SourceServer, source: &mut Data) -> Result<(u64, Option<u64>)> {
    let Value::Bulk(info) = server.request(source, &["INFO", "replication"]).await? else {
        return Err(CliError::failed(format!("{} did not reply like a Redis-compatible server", server.name)));
    };
    Ok(read(&info))
}

fn read(info: &[u8]) -> (u64, Option<u64>) {
    let number = |text: Option<&str>| text.and_then(|text| text.parse().ok());
    let written = number(field(info, "master_repl_offset")).unwrap_or_default();
    let text = String::from_utf8_lossy(info);
    let mark = format!("ip={NAME},");
    // If several imports are connected, use the one that is furthest behind.
    let imports = text.lines().filter(|line| line.starts_with("slave") && line.contains(&mark));
    let offset = |line: &str| number(line.split(',').find_map(|part| part.strip_prefix("offset=")));
    (written, imports.map(|line| offset(line).unwrap_or_default()).min())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_import_offset_from_info_replication() {
        let info = b"# Replication\r\nrole:master\r\nconnected_slaves:2\r\n\
            slave0:ip=10.0.0.7,port=6379,state=online,offset=900,lag=0\r\n\
            slave1:ip=dcache-import,port=0,state=online,offset=870,lag=1\r\nmaster_repl_offset:913\r\n";
        assert_eq!(read(info), (913, Some(870)));
        assert_eq!(read(b"role:master\r\nmaster_repl_offset:0\r\n"), (0, None));
    }
}
