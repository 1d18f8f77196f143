//! The `Persistence` section of `INFO`. The `rdb_` fields describe Redis's saves, and the `aof_` fields the write log.

use super::InfoLines;
use crate::handlers::{CommandContext, saves};
use dcache_state::saves::WorkHistory;
use std::time::Duration;

pub(super) fn persistence_section(context: &CommandContext<'_>, lines: &mut InfoLines) {
    let node = context.node;
    let state = node.saves().state();
    let log = &node.replication().write_log;

    let status = |has_failed: bool| if has_failed { "err" } else { "ok" };
    let seconds = |time: Option<Duration>| time.map_or(-1, |time| i128::from(time.as_secs()));
    let running = |history: &WorkHistory| seconds(history.running_since.map(|since| node.now().saturating_sub(since)));

    let traffic = node.traffic();
    let changes = match state.settings {
        Some(_) => node.engine().changes().saturating_sub(state.saved_changes),
        None => traffic.sets + traffic.deletes,
    };

    lines.add("loading", u8::from(node.saves().is_loading()));
    lines.add("async_loading", 0);
    lines.add("rdb_changes_since_last_save", changes);
    lines.add("rdb_bgsave_in_progress", u8::from(state.is_saving()));
    lines.add("rdb_last_save_time", saves::last_save_time(node));
    lines.add("rdb_last_bgsave_status", status(state.saves.has_failed || state.is_bgsave_refused));
    lines.add("rdb_last_bgsave_time_sec", seconds(state.saves.last_duration));
    lines.add("rdb_current_bgsave_time_sec", running(&state.saves));
    lines.add("rdb_saves", state.saves.count);

    let lacks_log = log.is_on() && (log.is_starting() || log.has_uncovered_keys());
    let is_requested = (log.is_on() && state.is_rewrite_requested) || state.is_checkpoint_requested;
    let is_running = state.rewrites.running_since.is_some();
    let awaits_retry = lacks_log && state.rewrites.has_failed && !is_requested && !is_running;

    lines.add("aof_enabled", u8::from(log.is_on()));
    lines.add("aof_rewrite_in_progress", u8::from((lacks_log || is_requested || is_running) && !awaits_retry));
    lines.add("aof_rewrite_scheduled", u8::from(awaits_retry));
    lines.add("aof_last_rewrite_time_sec", seconds(state.rewrites.last_duration));
    lines.add("aof_current_rewrite_time_sec", running(&state.rewrites));
    lines.add("aof_last_bgrewrite_status", status(state.rewrites.has_failed));
    lines.add("aof_rewrites", state.rewrites.count);
    lines.add("aof_last_write_status", status(log.failure().is_some()));
    lines.add("module_fork_in_progress", 0);

    if log.is_on() {
        lines.add("aof_current_size", state.base_bytes + log.end().saturating_sub(state.log_start));
        lines.add("aof_base_size", state.base_bytes);
        lines.add("aof_pending_rewrite", 0);
        lines.add("aof_buffer_length", log.buffered_bytes());
        lines.add("aof_pending_bio_fsync", u8::from(log.is_sync_awaited()));
        lines.add("aof_delayed_fsync", log.delayed_syncs());
    }
}
