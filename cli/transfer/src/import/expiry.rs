//! The cluster's rules for expiry: its clock, and the namespace settings that shorten TTLs.

use dcache_app::error::Result;
use dcache_app::gateway::{GatewayClient, namespace_of};
use dcache_client::Value;
use dcache_protocol::NamespaceSpec;
use std::time::{SystemTime, UNIX_EPOCH};

/// Allowance for the difference between the clocks of the cluster's nodes and the import's estimate of them.
pub const CLOCK_MARGIN_MS: u64 = 1000;

/// The cluster's clock and namespace settings. The default is the local clock, without namespaces.
#[derive(Clone, Debug, Default)]
pub struct ExpiryRules {
    /// The cluster's Unix time minus the local one.
    ahead_ms: i64,
    namespaces: Vec<NamespaceSpec>,
}

impl ExpiryRules {
    /// Reads the rules from the cluster. Uses the default for any part that the user may not read.
    pub async fn of(gateway: &mut GatewayClient) -> Result<ExpiryRules> {
        let namespaces = gateway.namespaces().await.unwrap_or_default();
        let time = gateway.pipeline(&[vec!["TIME"]]).await?;
        let ahead_ms = time.first().and_then(unix_ms).map_or(0, |now_ms| now_ms - local_ms() as i64);
        Ok(ExpiryRules { ahead_ms, namespaces })
    }

    /// Returns the cluster's Unix time in milliseconds.
    pub fn now_ms(&self) -> u64 {
        local_ms().saturating_add_signed(self.ahead_ms)
    }

    /// Returns the shortest TTL that the key's namespace can impose, or `None` if the namespace leaves TTLs unchanged.
    pub fn imposed_ttl_ms(&self, database: u16, key: &[u8]) -> Option<u64> {
        let name = namespace_of(&self.namespaces, database, key);
        let spec = self.namespaces.iter().find(|spec| spec.name == name)?;
        match ([spec.default_ttl_ms, spec.max_ttl_ms].into_iter().flatten().min(), spec.ttl_jitter_percent) {
            (Some(ttl), jitter) => Some(ttl - ttl / 100 * jitter.unwrap_or(0).min(100)),
            (None, jitter) => jitter.map(|_| u64::MAX),
        }
    }
}

fn local_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Converts a `TIME` reply to Unix milliseconds.
fn unix_ms(time: &Value) -> Option<i64> {
    let [seconds, micros] = time.as_slice()? else { return None };
    let number = |value: &Value| std::str::from_utf8(value.as_bytes()?).ok()?.parse::<i64>().ok();
    Some(number(seconds)? * 1000 + number(micros)? / 1000)
}
