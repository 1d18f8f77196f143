//! A logical replication stream. Its two directions are separate, so that feedback continues while changes must wait.

use super::connection::{Reader, Writer};
use super::{Connection, Lsn, PgError, escape_identifier};
use bytes::{Buf, BufMut, Bytes};
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend::CopyData;
use std::time::{Duration, SystemTime};

/// The start of PostgreSQL's clock, 2000-01-01, as a Unix time.
const POSTGRES_EPOCH: Duration = Duration::from_secs(946_684_800);

/// The direction from the server.
pub struct Receiver(Reader);

/// The direction to the server.
pub struct Feedback(Writer);

/// A message from the server.
#[derive(Debug)]
pub enum Event {
    /// A message of `pgoutput`, with the server's time in microseconds at which it was sent.
    Data { sent_at_us: i64, payload: Bytes },
    /// The server has sent all transactions that committed before this position.
    Keepalive(Lsn),
}

impl Connection {
    /// Starts to stream the changes that `slot` has not confirmed. The slot is then in use until the connection ends.
    pub async fn stream(mut self, slot: &str, publication: &str) -> Result<(Receiver, Feedback), PgError> {
        // Replication commands have no backslash escapes.
        let publication = escape_identifier(publication).replace('\'', "''");
        let options = format!("proto_version '1', publication_names '{publication}'");

        self.start_copy(&format!("START_REPLICATION SLOT {} LOGICAL 0/0 ({options})", escape_identifier(slot))).await?;
        Ok((Receiver(self.reader), Feedback(self.writer)))
    }
}

impl Receiver {
    /// Returns the next event. It is cancel safe.
    pub async fn next(&mut self) -> Result<Event, PgError> {
        loop {
            match self.0.next().await? {
                Message::CopyData(body) => return parse(body.into_bytes()),
                Message::NoticeResponse(_) | Message::ParameterStatus(_) => {}
                _ => return Err(std::io::Error::other("the server ended the replication stream").into()),
            }
        }
    }

    /// Returns whether a further event has arrived.
    pub fn has_event(&self) -> bool {
        self.0.has_message()
    }
}

impl Feedback {
    /// Lets the slot discard the changes before `position`, and asks for a keepalive.
    pub async fn confirm(&mut self, position: Lsn) -> Result<(), PgError> {
        let since_unix_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();

        let mut update = vec![b'r'];
        for _written_flushed_and_applied in 0..3 {
            update.put_u64(position.0);
        }
        update.put_u64(since_unix_epoch.saturating_sub(POSTGRES_EPOCH).as_micros() as u64);
        update.put_u8(1);

        self.0.send(|out| CopyData::new(&update[..]).map(|message| message.write(out))).await
    }
}

fn parse(mut bytes: Bytes) -> Result<Event, PgError> {
    match bytes.try_get_u8() {
        Ok(b'w') if bytes.len() >= 24 => {
            // The two positions that come first are not those of the commit.
            bytes.advance(16);
            Ok(Event::Data { sent_at_us: bytes.get_i64(), payload: bytes })
        }
        Ok(b'k') if bytes.len() >= 8 => Ok(Event::Keepalive(Lsn(bytes.get_u64()))),
        _ => Err(PgError::invalid("an unknown replication message")),
    }
}
