//! Reads the keys of the transfers scenario from a snapshot, slowly enough for writes, moves and faults to overtake it.

use super::Scenario;
use crate::connection::Connection;
use crate::net::MS;
use dcache_protocol::resp::value::Value;
use dcache_rdb::RdbVersion;
use dcache_rdb::chunk::{ChunkReader, Entry};
use dcache_rdb::cursor::Cursor;
use dcache_rdb::payload::PayloadReader;
use dcache_rdb::value::Element;
use std::collections::BTreeMap;
use tokio::time::sleep;

impl Scenario {
    /// Returns the values of `keys` in a snapshot, as a transaction would. Returns `None` if the snapshot has failed.
    pub(super) async fn read_snapshot(&self, connection: &mut Connection, keys: &[&str]) -> Option<Value> {
        let id = self.world.random(0..u64::MAX);
        let Some(mut values) = self.read_all(connection, id).await else {
            self.send_one(connection, &Cursor::end_request(id)).await;
            return None;
        };

        Some(Value::Array(keys.iter().map(|key| values.remove(key.as_bytes()).unwrap_or(Value::Null)).collect()))
    }

    async fn read_all(&self, connection: &mut Connection, id: u64) -> Option<BTreeMap<Vec<u8>, Value>> {
        let mut cursor = Cursor::new(id, &self.send_one(connection, &Cursor::begin_request(id)).await?).ok()?;
        let mut reader = ChunkReader::default();
        let mut values = BTreeMap::new();

        while let Some(request) = cursor.next_request() {
            sleep(MS * self.world.random(0..40) as u32).await;
            let chunk = cursor.take_reply(self.send_one(connection, &request).await?).ok()?;

            let add = |entry: &Entry<'_>| {
                if values.insert(entry.key.to_vec(), value_of(entry)).is_some() {
                    self.world.violate(format!("a snapshot has {} twice", entry.key.escape_ascii()));
                }
            };
            reader.read(&chunk, add).expect("the chunk is valid");
        }
        Some(values)
    }

    async fn send_one(&self, connection: &mut Connection, request: &[Vec<u8>]) -> Option<Value> {
        let words = request.iter().map(|word| str::from_utf8(word).expect("the request is text")).collect();
        self.send(connection, &[words]).await?.pop()
    }
}

fn value_of(entry: &Entry<'_>) -> Value {
    let body = [&[entry.number], &*entry.value].concat();
    let mut reader = PayloadReader::new(&body, RdbVersion::REDIS_7_4).expect("the type is known");
    let mut items = Vec::new();

    while let Some(element) = reader.next_element().expect("the value is valid") {
        match element {
            Element::Text(text) => return Value::Bulk(text),
            Element::Item(item) => items.push(Value::Bulk(item)),
            other => panic!("the scenario has only strings and lists: {other:?}"),
        }
    }
    Value::Array(items)
}
