//! Reads the keys of a cluster as of one instant, through a gateway.

use dcache_app::error::{CliError, Result};
use dcache_app::gateway::GatewayClient;
use dcache_rdb::cursor::Cursor;
use std::time::Duration;

/// Time allowed for releasing the keys. The nodes otherwise do that after a minute.
const END_TIMEOUT: Duration = Duration::from_secs(1);

/// Keys that the nodes keep as they were, until they have been read or released.
#[derive(Debug)]
pub struct FrozenKeys {
    id: u64,
    cursor: Option<Cursor>,
}

impl FrozenKeys {
    /// Chooses a name for the keys. They are frozen by [`FrozenKeys::begin`].
    pub fn with_random_id() -> FrozenKeys {
        FrozenKeys { id: rand::random(), cursor: None }
    }

    /// Freezes the keys of `database` that match `pattern`, or all of them. Returns their approximate number.
    pub async fn begin(
        &mut self,
        gateway: &mut GatewayClient,
        database: Option<u16>,
        pattern: Option<Vec<u8>>,
    ) -> Result<u64> {
        let mut request = Cursor::begin_request(self.id);
        if let Some(database) = database {
            request.extend([b"DB".to_vec(), database.to_string().into_bytes()]);
        }
        if let Some(pattern) = pattern {
            request.extend([b"MATCH".to_vec(), pattern]);
        }

        let cursor =
            Cursor::new(self.id, &gateway.call(&request).await?).map_err(|text| CliError::from_reply(&text))?;
        Ok(self.cursor.insert(cursor).keys)
    }

    /// Returns the next chunk of keys, or `None` after the last one.
    pub async fn next_chunk(&mut self, gateway: &mut GatewayClient) -> Result<Option<Vec<u8>>> {
        let cursor = self.cursor.as_mut().expect("the keys have been frozen");
        let Some(request) = cursor.next_request() else { return Ok(None) };

        let reply = gateway.call(&request).await?;
        cursor.take_reply(reply).map(Some).map_err(|text| CliError::from_reply(&text))
    }

    /// Returns whether the keys were frozen, but have not all been read.
    pub fn is_incomplete(&self) -> bool {
        self.cursor.as_ref().is_some_and(|cursor| cursor.next_request().is_some())
    }

    /// Releases the keys that have not been read, if the cluster responds soon.
    pub async fn end(self, gateway: &mut GatewayClient) {
        if self.cursor.is_none() || self.is_incomplete() {
            let _ = tokio::time::timeout(END_TIMEOUT, gateway.call(&Cursor::end_request(self.id))).await;
        }
    }
}
