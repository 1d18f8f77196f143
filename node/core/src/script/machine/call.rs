//! `redis.call`: checks that a script may run a command, runs it, and counts it.

use super::{Argument, RESTART, RunningScript, ScriptHost, ScriptRequest, ScriptRules};
use crate::job::AbortReason;
use crate::node::Finished;
use crate::route::Route;
use crate::script::execute::Execution;
use dcache_commands::{self as command, Command, Flags, InternalFlags, Routing};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_state::clients::subscribed::SubscriptionKind;
use dcache_state::monitoring::stages::Stages;
use dcache_state::monitoring::stats::CommandOutcome;
use std::time::Duration;

const UNKNOWN: &str = "ERR Unknown Redis command called from script";

impl ScriptHost {
    /// Runs one command for the script, and stores its reply in `self.reply`. If the command was refused, stores the
    /// reason instead and returns `false`.
    #[inline]
    pub fn call<'a>(&self, arguments: impl Iterator<Item = Option<Argument<'a>>>) -> bool {
        let mut request = self.request.borrow_mut();
        let mut reply = self.reply.borrow_mut();
        reply.clear();

        let result = match request.set(arguments) {
            Ok(args) if self.node.config.renames.is_empty() => self.check_and_run(args, &mut reply),
            Ok(_) => self.run_with_renames(&mut request, &mut reply),
            Err(why) => Err(why.into()),
        };
        result.map_err(|why| *reply = why.into()).is_ok()
    }

    #[inline(never)]
    fn run_with_renames(&self, request: &mut ScriptRequest, reply: &mut Vec<u8>) -> Result<(), String> {
        let called = &request.args()[0];
        let command = self.node.config.renames.lookup(called).ok_or(UNKNOWN)?;
        if let Some(name) = command.name_instead_of(called) {
            request.rename(name);
        }

        self.check_and_run(request.args(), reply)
    }

    fn check_and_run(&self, args: Args<'_>, reply: &mut Vec<u8>) -> Result<(), String> {
        let command = command::find(args).ok_or_else(|| misfit(args))?;
        let mut running = self.running.borrow_mut();
        let running = running.as_mut().ok_or("ERR redis.call/pcall can only be called inside a script invocation")?;

        if self.is_abandoned.get() {
            return Err(RESTART.into());
        }
        if running.job.end() != AbortReason::Not {
            self.is_ending.set(true);
        }

        if let Some(why) = refusal(command, running.rules).or_else(|| self.denial(command, args, running)) {
            return Err(why);
        }
        if running.is_one_slot
            && let Some(why) = self.slot_refusal(command, args, running)
        {
            return Err(why.into());
        }

        let RunningScript { job, state, rules, .. } = running;
        state.context.version = self.version.get();
        match self.execution(job, state, |execution| self.run(execution, *rules, command, args, reply)) {
            Ok(refusal) => refusal.map_or(Ok(()), Err),
            Err(WireError::NotServing | WireError::NoLease) => {
                self.is_abandoned.set(true);
                Err(RESTART.into())
            }
            Err(error) => {
                reply.clear();
                Reply::new(reply, Version::Resp2).error(&error);
                Ok(())
            }
        }
    }

    fn run(
        &self,
        execution: &mut Execution<'_>,
        rules: ScriptRules,
        command: &'static Command,
        args: Args<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<Option<String>, WireError> {
        let node = &*self.node;
        let job = execution.job;
        let database = execution.state.context.database;
        let count =
            |outcome| node.stats().worker(self.worker).record(usize::from(command.id), Duration::ZERO, outcome, 1);

        let target = execution.target(command, args).map_err(|error| execution.stop_if_down(error))?;

        // A script without a shebang can hit the memory limit only before its first write, as in Redis.
        if rules.is_plain
            && !job.has_written()
            && target.route == Route::Local
            && node.is_out_of_memory_for(execution.view, command, args, database)
        {
            count(CommandOutcome::Rejected);
            let key = command.first_key(args).unwrap_or_default();
            return Ok(Some(execution.view.by_key().out_of_memory(database, key).to_string()));
        }

        for namespace in execution.state.written.unlogged.note(execution.view, command, args, database) {
            node.scripts.undeclared_writes.record(job.request().context.writer, *namespace);
        }
        if command.is_read() && job.request().tracks {
            node.notifier().remember(job.request().context.client, command, args);
        }
        if node.keyspace.events.are_requests_watched() {
            node.notifier().show_script_request(database, args);
        }

        // Time the script's individual commands only if the slow log threshold is low enough that every request is
        // timed. Otherwise only the script as a whole is checked for the slow log.
        let begun = node.slow.bounds().are_exact().then(|| node.now());
        let result = match SubscriptionKind::published_by(command) {
            Some(kind) => execution.publish(kind, &args[1], &args[2], reply),
            _ if command.internal_flags.has(InternalFlags::MESSAGES) => {
                execution.query_subscribers(target, command, args, reply)
            }
            _ => execution.execute(target, command, args, reply),
        };

        match (&result, target.route) {
            // A pending reply counts its own command.
            (Err(WireError::NotServing | WireError::NoLease), _) | (_, Route::Everywhere(_)) => {}
            (Ok(()), _) => count(CommandOutcome::Replied),
            (Err(_), _) => count(CommandOutcome::Failed),
        }

        if let Some(begun) = begun
            && let Some(client) = node.clients().find(job.request().context.client)
        {
            node.finish_part(Finished::new(
                Some(&client),
                command,
                args,
                Stages::run(node.now().saturating_sub(begun)),
            ));
        }
        result.map(|()| None)
    }

    /// Applies Redis Cluster's rules for the keys of a script on the cluster port.
    fn slot_refusal(
        &self,
        command: &'static Command,
        args: Args<'_>,
        running: &mut RunningScript,
    ) -> Option<&'static str> {
        let view = self.view();
        let rules = running.rules;
        for slot in command::keys_of(command, args).map(|key| view.slot_in(running.state.context.database, key)) {
            if !view.is_mine(slot) && !running.job.slots.contains(&slot.number()) {
                return Some("ERR Script attempted to access a non local key in a cluster node");
            }
            if !rules.is_plain
                && !rules.allows_cross_slot
                && *running.first_slot.get_or_insert(slot.number()) != slot.number()
            {
                return Some("ERR Script attempted to access keys that do not hash to the same slot");
            }
        }
        None
    }
}

fn refusal(command: &Command, rules: ScriptRules) -> Option<String> {
    let is_broadcast = command.routing == Routing::Broadcast && !command.internal_flags.has(InternalFlags::MESSAGES);
    if command.flags.has(Flags::NOSCRIPT)
        || is_broadcast
        || matches!(command.routing, Routing::Script | Routing::Proposed)
    {
        return Some("ERR This Redis command is not allowed from script".into());
    }
    if (command.is_write() || command.is_passed_on()) && rules.is_read_only {
        return Some("ERR Write commands are not allowed from read-only scripts.".into());
    }
    None
}

fn misfit(args: Args<'_>) -> &'static str {
    let Some(known) = command::lookup(args.get(0).unwrap_or_default()) else { return UNKNOWN };
    match args.get(1) {
        Some(name) if known.is_container && command::lookup_subcommand(known, name).is_none() => UNKNOWN,
        _ => "ERR Wrong number of args calling Redis command from script",
    }
}
