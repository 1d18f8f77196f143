//! Applies the source's commands to the cluster, and marks keys as stale wherever that might give a different result.

use super::Live;
use super::keys::SourceKey;
use crate::import::commands::SourceWrite;
use crate::import::expiry::CLOCK_MARGIN_MS;
use crate::import::pipeline::Pipeline;
use dcache_app::error::{CliError, Result};
use dcache_client::Value;
use dcache_protocol::resp::value::owned_args;

/// A command and its keys.
type Keyed = (SourceWrite, Vec<SourceKey>);

impl Live<'_> {
    /// Replays the stream up to the offset `until`, waiting for it to arrive if necessary.
    pub(super) async fn replay_until(&mut self, until: u64) -> Result<()> {
        while let Some(stream) = self.stream.as_mut().filter(|stream| stream.position() < until) {
            if stream.behind() == 0 {
                stream.wait().await?;
            }
            self.replay_batch(until).await?;
            self.show_status();
        }
        Ok(())
    }

    /// Replays one batch of the commands that have been received before the offset `until`.
    pub(super) async fn replay_batch(&mut self, until: u64) -> Result<()> {
        let Some(stream) = &mut self.stream else { return Ok(()) };
        let commands = stream.next(until)?;
        let keys = self.key_table.keys_of(&commands, &mut self.source, &mut self.cluster).await?;
        self.report.commands += commands.len() as u64;

        let mut batch = Vec::new();
        for (command, mut keys) in commands.into_iter().zip(keys) {
            if keys.is_empty() && !command.is_message() {
                self.send_batch(std::mem::take(&mut batch)).await?;
                self.send_keyless(&command).await?;
            } else if command.is_delete() && keys.len() > 1 {
                // One stale key must not hold back the deletion of the others.
                batch.extend(keys.into_iter().map(|key| {
                    let args = owned_args(&[b"UNLINK", &key.name]);
                    (SourceWrite { database: key.database, name: "UNLINK".into(), args, end: command.end }, vec![key])
                }));
            } else {
                keys.retain(|key| self.wanted.target(key.database).is_some());
                batch.push((command, keys));
            }
        }
        self.send_batch(batch).await
    }

    async fn send_batch(&mut self, batch: Vec<Keyed>) -> Result<()> {
        if batch.is_empty() {
            return Ok(());
        }

        self.update_guard().await;
        self.update_slots().await?;

        let now_ms = self.rules.now_ms();
        let mut pipeline = Pipeline::default();
        let mut sent = Vec::new();
        for (mut command, keys) in batch {
            let ids: Vec<u64> = keys.iter().map(SourceKey::id).collect();
            // The cluster has expired the key too. A client may be creating it again at this moment.
            let is_expiry = command.is_delete() && ids.iter().all(|id| self.deadlines.has_expired(*id, now_ms));
            if is_expiry && self.guard.is_some() {
                continue;
            }

            let deadline = ids.iter().map(|id| self.deadlines.soonest(*id)).min().filter(|_| !command.overwrites());
            self.deadlines.apply(&command, &ids, now_ms);
            for key in &keys {
                self.remember(key);
            }

            match self.wanted.target(command.database) {
                Some(Ok(database)) if self.is_replayable(&command) && self.is_current(&command, &keys, deadline) => {
                    let index = pipeline.push(database, std::mem::take(&mut command.args));
                    sent.push((index, command, keys, deadline));
                }
                _ => self.stale.mark_all(keys, command.end),
            }
        }

        let replies = self.cluster.attempt(&pipeline.requests).await?;
        // A deadline may have passed, or a slot may have moved, while the requests were in flight.
        self.update_slots().await?;

        for (index, command, keys, deadline) in sent {
            let is_applied = match replies.as_ref().map(|replies| &replies[index]) {
                None | Some(Value::Error(_)) => false,
                // The source replicates these commands only if they changed the key.
                Some(Value::Integer(0)) => {
                    !matches!(&*command.name, "PEXPIREAT" | "EXPIREAT" | "PEXPIRE" | "EXPIRE" | "PERSIST" | "MSETEX")
                }
                Some(_) => true,
            };
            if !is_applied || !self.is_current(&command, &keys, deadline) {
                self.stale.mark_all(keys, command.end);
            }
        }
        Ok(())
    }

    /// Returns whether `command` means the same in the cluster now as it did on the source.
    fn is_replayable(&self, command: &SourceWrite) -> bool {
        // Servers before Redis 7 replicate TTLs instead of expiry times, so a delay would extend them.
        let is_late = self.stream.as_ref().is_some_and(|stream| command.end <= stream.backlog_end);
        let is_extended = is_late && command.expiry().is_some_and(|expiry| expiry.is_relative);
        !is_extended && command.key_in_other_database().is_none()
    }

    /// Returns whether the cluster holds the values of `keys` that the source held before `command`. `deadline` is the
    /// first expiry time that the command depends on.
    fn is_current(&self, command: &SourceWrite, keys: &[SourceKey], deadline: Option<u64>) -> bool {
        let is_settled = |key| self.slots.as_ref().is_none_or(|slots| slots.is_settled(key, command.end));
        deadline.is_none_or(|at_ms| at_ms > self.rules.now_ms() + CLOCK_MARGIN_MS)
            && keys.iter().all(|key| !self.stale.contains(key) && is_settled(key) && !self.is_guarded(key))
    }

    /// Applies a command without keys, such as `FLUSHALL` or `FUNCTION LOAD`. These are safe to repeat.
    async fn send_keyless(&mut self, command: &SourceWrite) -> Result<()> {
        // A report needs a key, so the command's name stands in for one.
        let label = SourceKey { database: u64::MAX, name: command.name.clone().into_bytes() };
        self.update_slots().await?;
        if self.slots.as_ref().is_some_and(|slots| slots.is_migration_step(command)) {
            return Ok(());
        }

        let is_wanted = |index| command.number(index).is_some_and(|number| self.wanted.target(number).is_some());
        let mut pipeline = Pipeline::default();
        match (&*command.name, self.wanted.target(command.database)) {
            ("SWAPDB", _) if !is_wanted(1) && !is_wanted(2) => {}
            ("FLUSHALL", _) if !self.wanted.databases.is_empty() => {
                for (_, to) in &self.wanted.databases {
                    pipeline.push(*to, owned_args(&[b"FLUSHDB"]));
                }
            }
            ("FLUSHALL" | "FUNCTION" | "SCRIPT" | "SWAPDB", _) => _ = pipeline.push(0u16, command.args.clone()),
            (_, Some(Ok(database))) => _ = pipeline.push(database, command.args.clone()),
            _ => {}
        }

        if pipeline.requests.is_empty() {
            return Ok(());
        }
        if self.guard.is_some() && command.name != "SCRIPT" {
            self.skip("run on the source after the switch", &label);
            return Ok(());
        }

        if command.name.starts_with("FLUSH") {
            self.stale.touch_all(command.end);
        }

        for reply in self.cluster.pipeline(&pipeline.requests).await? {
            let Value::Error(text) = reply else { continue };
            // Each primary of a source cluster sends the same change of a library.
            if command.name != "FUNCTION" || !(text.contains("already exists") || text.contains("not found")) {
                let error = CliError::from_reply(&text);
                self.skip(error.message.split(", with args").next().unwrap_or_default(), &label);
            }
        }
        Ok(())
    }
}
