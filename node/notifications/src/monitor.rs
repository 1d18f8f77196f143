//! `MONITOR`, which sends each request to the monitoring clients before the request runs.

use super::Notifier;
use dcache_commands::shown_args;
use dcache_keyspace::events::WatchReason;
use dcache_protocol::resp::parse::Args;
use dcache_state::clients::Client;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::push::{Payload, Push};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

impl Notifier<'_> {
    /// Sends a request to the monitoring clients before it runs. If `is_last` is set, the requesting client is leaving
    /// monitor mode and is skipped.
    #[cold]
    pub fn show_request(&self, client: &Client, database: u16, args: Args<'_>, is_last: bool) {
        let port_label = if client.listener_kind == ListenerKind::Gateway { "" } else { "cluster:" };
        self.show_line(database, &format!("{port_label}{}", client.remote), args, is_last.then_some(client.id));
    }

    /// Sends a command called by a script to the monitoring clients.
    #[cold]
    pub fn show_script_request(&self, database: u16, args: Args<'_>) {
        if self.keyspace.events.has(WatchReason::MONITORED) {
            self.show_line(database, "lua", args, None);
        }
    }

    fn show_line(&self, database: u16, who: &str, args: Args<'_>, except: Option<u64>) {
        let micros =
            u128::from(self.time.unix.at(self.unix_ms())) * 1000 + u128::from(self.now().as_micros() as u64 % 1000);
        let mut line = format!(
            "+{}.{:06} [{} {who}]",
            micros / 1_000_000,
            micros % 1_000_000,
            database % dcache_protocol::namespace::DATABASES
        )
        .into_bytes();
        let shown = dcache_commands::find(args).map_or(usize::MAX, shown_args);
        for (index, arg) in args.iter().enumerate() {
            line.push(b' ');
            dcache_commands::quote(if index < shown { arg } else { b"(redacted)" }, &mut line);
        }
        line.extend_from_slice(b"\r\n");
        let push = Push::Plain(Payload::new(line));
        let monitors: Vec<Arc<Client>> = self.interests.monitors.lock().values().cloned().collect();
        for monitor in monitors.iter().filter(|monitor| Some(monitor.id) != except) {
            self.post(monitor, push.clone());
        }
    }

    pub(crate) fn end_monitor(&self, client: &Client) {
        let mut monitors = self.interests.monitors.lock();
        if monitors.remove(&client.id).is_some() {
            client.is_monitor.store(false, Relaxed);
            self.keyspace.events.set(WatchReason::MONITORED, !monitors.is_empty());
        }
    }
}
