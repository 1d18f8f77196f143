//! Counts the calls that scripts make to other nodes, so that `dcache doctor` can suggest a prefix to pin.

use dcache_protocol::control::RemoteScripts;
use parking_lot::Mutex;
use std::time::Duration;

/// Time after its last run at which a prefix is no longer reported.
const RETENTION: Duration = Duration::from_secs(300);

const PREFIXES_MAX: usize = 32;
const WORD_BYTES_MAX: usize = 64;

/// The counts for each prefix, with the time of its last run.
#[derive(Debug, Default)]
pub(crate) struct RemoteCalls(Mutex<Vec<(RemoteScripts, Duration)>>);

impl RemoteCalls {
    /// Records a run of a script that declared `keys`.
    pub fn record<'a>(&self, mut keys: impl Iterator<Item = &'a [u8]>, calls: u64, now: Duration) {
        let shared = keys.next().and_then(first_word).filter(|word| keys.all(|key| key.starts_with(word.as_bytes())));
        let prefix = shared.unwrap_or_default();

        let mut rows = self.0.lock();
        let mut row = match rows.iter().position(|(row, _)| row.prefix == prefix) {
            Some(index) => rows.remove(index).0,
            None => RemoteScripts { prefix: prefix.into(), ..RemoteScripts::default() },
        };
        row.runs += 1;
        row.calls += calls;
        rows.insert(0, (row, now));
        rows.truncate(PREFIXES_MAX);
    }

    pub fn report(&self, now: Duration) -> Vec<RemoteScripts> {
        let mut rows = self.0.lock();
        rows.retain(|(_, last)| now.saturating_sub(*last) < RETENTION);
        rows.iter().map(|(row, _)| row.clone()).collect()
    }
}

/// Returns the word and colon at the start of a key. The rest could be personal data, which not every operator may see.
fn first_word(key: &[u8]) -> Option<&str> {
    let end = key.iter().take(WORD_BYTES_MAX).position(|byte| !byte.is_ascii_alphabetic() && !b"_-".contains(byte))?;
    std::str::from_utf8(&key[..=end]).ok().filter(|word| key[0].is_ascii_alphabetic() && word.ends_with(':'))
}
