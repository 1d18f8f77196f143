//! The cursors of the four `SCAN` commands. A finished scan must have returned everything that was present throughout.

use super::driver::{Checked, Client, Driver};
use super::features::Feature;
use super::layout::SCANNED_PREFIX;
use super::rare::Rare;
use super::reference::text;
use super::unit::{Args, args};
use dcache_protocol::resp::value::Value;
use std::collections::BTreeSet;

/// The database of the scanned keys, which nothing changes.
const DATABASE: &str = "1";

/// The number of keys, and of the elements of each collection. They are too long for a compact one.
const ELEMENTS: usize = 60;

const COMMANDS: [&str; 4] = ["SCAN", "HSCAN", "SSCAN", "ZSCAN"];

#[derive(Default)]
pub struct Scans {
    client: Option<Client>,
    cursors: [Cursor; 4],
}

#[derive(Default)]
struct Cursor {
    /// `None` before the first call.
    position: Option<String>,
    seen: BTreeSet<String>,
    /// The result of [`terms`] at the first page.
    first_terms: Option<u64>,
}

fn element(number: usize) -> String {
    format!("{SCANNED_PREFIX}{number:070}")
}

fn collection(command: &str) -> String {
    format!("{SCANNED_PREFIX}{command}")
}

/// Returns the sum of the terms of the partitions that a scan covers, as the client's gateway knows them.
fn terms(client: &Client, command: &str) -> u64 {
    let view = client.connection.process.core.view();
    if command == "SCAN" {
        return view.metadata.table.iter().map(|partition| partition.term).sum();
    }

    let slot = view.slot_in(DATABASE.parse().expect("a database number"), collection(command).as_bytes());
    view.metadata.of_slot(slot).term
}

impl Driver {
    pub async fn fill_scanned_keys(&mut self) -> Checked {
        if !self.features.has(Feature::Scans) {
            return Ok(());
        }

        let mut requests = vec![args(&["SELECT", DATABASE])];
        for element in (0..ELEMENTS).map(element) {
            requests.push(args(&["SET", &element, "1"]));
            requests.push(args(&["HSET", &collection("HSCAN"), &element, "1"]));
            requests.push(args(&["SADD", &collection("SSCAN"), &element]));
            requests.push(args(&["ZADD", &collection("ZSCAN"), "1", &element]));
        }

        let mut client = Client::connect(&self.world, &[], self.version).await.ok_or("no node accepts a client")?;
        let replies = client.send(&requests).await.ok_or("a healthy cluster does not reply")?;
        replies.iter().find(|reply| matches!(reply, Value::Error(_))).map_or(Ok(()), |error| Err(format!("{error:?}")))
    }

    /// Fetches one page of each scan. A client that loses its connection starts over, as it would with Redis.
    pub async fn continue_scans(&mut self) -> Checked {
        if self.scans.client.as_ref().is_none_or(|client| client.connection.is_closed()) {
            let client = Client::connect(&self.world, &self.avoided, self.version).await;
            self.scans = Scans { client, ..Scans::default() };
        }

        for number in 0..COMMANDS.len() {
            self.fetch_page(number).await?;
        }
        Ok(())
    }

    pub async fn finish_scans(&mut self) -> Checked {
        for number in 0..COMMANDS.len() {
            for _ in 0..1000 {
                if self.scans.cursors[number].position.is_some() {
                    self.fetch_page(number).await?;
                }
            }
        }
        Ok(())
    }

    async fn fetch_page(&mut self, number: usize) -> Checked {
        let command = COMMANDS[number];
        let cursor = &mut self.scans.cursors[number];
        let Some(client) = &mut self.scans.client else { return Ok(()) };

        let mut request: Args = args(&[command]);
        request.extend((command != "SCAN").then(|| collection(command)));
        request.extend(args(&[cursor.position.as_deref().unwrap_or("0"), "COUNT", "8"]));

        let replies = client.send(&[args(&["SELECT", DATABASE]), request]).await;
        let Some([position, Value::Array(elements)]) = replies.as_ref().and_then(|replies| replies[1].as_slice())
        else {
            return Ok(());
        };
        cursor.seen.extend(elements.iter().map(text));
        cursor.position = Some(text(position));
        let first_terms = *cursor.first_terms.get_or_insert_with(|| terms(client, command));
        if text(position) != "0" {
            return Ok(());
        }

        if terms(client, command) > first_terms {
            Rare::ScanAcrossPrimaryChange.count(&self.world);
        }

        let seen = std::mem::take(cursor).seen;
        let missed = (0..ELEMENTS).filter(|number| !seen.contains(&element(*number))).count();
        self.permits();
        if missed > 0 && !self.causes.has_lost_a_partition() {
            return Err(format!("a finished {command} missed {missed} of {ELEMENTS} elements"));
        }

        self.world.count_success(format!("{command}: finished"));
        Ok(())
    }
}
