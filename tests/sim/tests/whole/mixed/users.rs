//! A user whose ACL denies some of the workload's keys and commands.
//!
//! The reference has the same user, so the oracle expects the same denials wherever the cluster runs a unit.

use super::driver::{Checked, Client, Driver};
use super::features::Feature;
use super::unit::{Args, Unit, args};
use dcache_cluster::metadata::Command;
use dcache_protocol::resp::value::Value;

const NAME: &str = "restricted";

/// Common writes of every type, so that scripts on permitted keys meet denials too.
const DENIED_COMMANDS: [&str; 9] = ["del", "append", "incrby", "rpush", "hincrby", "srem", "zincrby", "setbit", "xdel"];

/// Returns the change that creates the user. It cannot use the first of the `keys`, and can only read the second.
pub fn create(keys: &[String]) -> Command {
    let mut rules = args(&["on", "nopass", "+@all", "allchannels", "~absent:*"]);
    rules.extend(DENIED_COMMANDS.map(|name| format!("-{name}")));
    rules.extend(keys.get(1).map(|key| format!("%R~{key}")));
    rules.extend(keys.iter().skip(2).map(|key| format!("~{key}")));

    Command::SetUsers { rules: [(NAME.into(), rules)].into(), roles: Default::default() }
}

/// Returns the request that authenticates a connection as the user.
pub fn login() -> Args {
    args(&["AUTH", NAME, "any"])
}

impl Driver {
    /// Sends a unit or a pipeline as the user, on a new connection.
    pub async fn run_restricted(&mut self) -> Checked {
        let Some(mut client) = Client::connect(&self.world, &self.avoided, self.version).await else { return Ok(()) };
        let replies = client.send(&[login()]).await;
        if !matches!(replies.as_deref(), Some([Value::Simple(_)])) {
            return Ok(());
        }

        let is_run = self.features.has(Feature::Runs) && self.world.random(0..2) == 0;
        let mut units = Vec::new();
        for _ in 0..self.world.random(1..8) {
            let unit = if is_run { self.workload.unit_of_run(false) } else { self.workload.unit() };
            units.push(Unit { is_restricted: true, ..unit });
        }

        self.world.count_success(Feature::Users.counter());
        self.run_units(&mut client, &units).await?;
        Ok(())
    }
}
