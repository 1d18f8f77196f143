//! The pub/sub channel in the cluster on which live imports and `--switch` exchange messages.
//!
//! The processes can run on different machines, and the cluster is the only place that all of them can write to while
//! the source is paused. Messages can be lost, so each is repeated until it is answered.

use super::keys::SourceKey;
use super::push::PushConnection;
use crate::import::POLL_INTERVAL;
use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::gateway::GatewayClient;
use dcache_client::Value;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::time::{Duration, Instant};

/// The channel's name.
pub const CHANNEL: &str = "dcache-import";

/// Interval at which a silent connection is tested.
const PING_INTERVAL: Duration = Duration::from_secs(2);

/// Time after which a check that has not been requested again counts as abandoned.
const CHECK_LIFETIME: Duration = Duration::from_secs(3);

/// Maximum number of messages that wait for the import.
const INBOX_MAX: usize = 256;

/// Identifies a request to copy moved keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Offer {
    /// The member of the source cluster whose import made the request.
    pub node: String,
    /// The number of requests that the import made before this one.
    pub number: u64,
}

/// The values that identify a source server, whatever address it is reached at.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SourceIdentity {
    pub run_id: Option<String>,
    /// The replication ID, which a primary shares with its replicas.
    pub replication_id: Option<String>,
    /// The server's address, which is used only if it reveals neither ID.
    pub name: String,
}

impl SourceIdentity {
    /// Returns whether `other` is the same server, or shares its replication stream.
    fn matches(&self, other: &SourceIdentity) -> bool {
        match [(&self.run_id, &other.run_id), (&self.replication_id, &other.replication_id)] {
            [(None, _), (None, _)] => self.name == other.name,
            ids => ids.iter().any(|(own, other)| own.is_some() && own == other),
        }
    }
}

/// A request to catch up with a paused source and compare it with the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwitchCheck {
    pub id: u64,
    /// The source's replication offset after its last write.
    pub offset: u64,
}

/// The state of an import, as reported to `--switch`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Status {
    /// The initial copy is in progress.
    #[default]
    Loading,
    /// The import applies the source's writes. Holds a description of its backlog.
    Following(String),
    /// The check has passed. Holds the number of keys that were compared.
    Verified(u64),
    /// The cluster differs from the source. Holds the reason.
    Failed(String),
}

/// A message on the channel.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ImportMessage {
    /// Asks the imports of `source` for their status. `id` is repeated in the answers.
    Request { id: u64, source: SourceIdentity, check: Option<SwitchCheck> },
    /// The answer of the import with the random ID `import`.
    Answer { id: u64, import: u64, status: Status },
    /// Asks the import of the keys' new owner to copy them. `node` and `offer` are those of an [`Offer`].
    Moved {
        node: String,
        #[serde(default)]
        offer: u64,
        keys: Vec<SourceKey>,
    },
    /// Confirms that keys from a `Moved` message have been copied.
    Copied {
        node: String,
        #[serde(default)]
        offer: u64,
        keys: Vec<SourceKey>,
    },
}

impl ImportMessage {
    /// Returns the message as the text to publish.
    pub fn encode(&self) -> Result<String> {
        serde_json::to_string(self).map_err(|error| CliError::new(Exit::Bug, error.to_string()))
    }

    /// Returns the message in a push, or `None` if it holds anything else.
    pub fn decode(push: &[Value]) -> Option<ImportMessage> {
        let [_kind, _channel, Value::Bulk(text)] = push else { return None };
        serde_json::from_slice(text).ok()
    }
}

/// The state that an import shares with its listener.
#[derive(Debug, Default)]
pub struct Mailbox {
    pub source: SourceIdentity,
    pub status: Status,
    /// The most recent check, and the time at which it was last requested.
    check: Option<(SwitchCheck, Instant)>,
    /// The ID and the result of the last check that was completed.
    pub verdict: Option<(u64, Status)>,
    /// Messages about moved keys that the import has not handled yet.
    pub inbox: Vec<ImportMessage>,
}

impl Mailbox {
    /// Returns the check that `--switch` is waiting for.
    pub fn pending_check(&self) -> Option<SwitchCheck> {
        let (check, _) = self.check.filter(|(_, requested)| requested.elapsed() < CHECK_LIFETIME)?;
        Some(check).filter(|check| self.verdict.as_ref().is_none_or(|(id, _)| *id != check.id))
    }

    /// Handles `message`, and returns the answer of the import with the ID `import` if one is due.
    fn receive(&mut self, message: ImportMessage, import: u64) -> Option<ImportMessage> {
        match message {
            ImportMessage::Request { id, source, check } if self.source.matches(&source) => {
                self.check = check.map(|check| (check, Instant::now())).or(self.check);
                let verdict = self.verdict.as_ref().filter(|(id, _)| check.is_some_and(|check| check.id == *id));
                let status = verdict.map_or(&self.status, |(_, verdict)| verdict).clone();
                return Some(ImportMessage::Answer { id, import, status });
            }
            ImportMessage::Moved { .. } | ImportMessage::Copied { .. } if self.inbox.len() < INBOX_MAX => {
                self.inbox.push(message);
            }
            _ => {}
        }
        None
    }
}

/// Connects to the cluster and subscribes to the channel.
pub async fn subscribe(app: &App) -> Result<PushConnection> {
    let mut connection = PushConnection::beside(&GatewayClient::open(app, None).await?).await?;
    connection.subscribe(CHANNEL).await.map_err(|error| match error.exit {
        Exit::Auth => error.hint(format!("grant the dcache user: &{CHANNEL} +subscribe +publish")),
        _ => error,
    })?;
    Ok(connection)
}

/// Serves the channel for an import, and reconnects after each failure.
pub async fn listen(app: &App, mailbox: &RefCell<Mailbox>) -> ! {
    let import = rand::random();
    let mut has_warned = false;
    loop {
        let Err(error) = serve(app, mailbox, import).await;
        if error.exit == Exit::Auth && !std::mem::replace(&mut has_warned, true) {
            let grant = format!("&{CHANNEL} +subscribe +publish");
            app.out.status(&format!("--switch will fail unless the dcache user is granted {grant}: {}", error.message));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn serve(app: &App, mailbox: &RefCell<Mailbox>, import: u64) -> Result<!> {
    let mut connection = subscribe(app).await?;
    loop {
        let Ok(push) = tokio::time::timeout(PING_INTERVAL, connection.push()).await else {
            connection.call(&["PING"]).await?;
            continue;
        };
        let answer = ImportMessage::decode(&push?).and_then(|message| mailbox.borrow_mut().receive(message, import));
        if let Some(answer) = answer {
            connection.call(&["PUBLISH", CHANNEL, &answer.encode()?]).await?;
        }
    }
}
