//! A thread's Lua state, and the interface through which scripts reach the node.
//!
//! [`ScriptHost`] gives library functions access to the node and the running script. A command called by a script runs
//! as it would on a worker, with the thread's own view and the usual guards.
//!
//! An instruction hook checks periodically whether the script must be aborted. From then on it fires on every
//! line, so that `pcall` cannot keep the script alive. A Lua library function counts as one instruction however long it
//! runs, so the expensive ones are replaced by versions that also check ([`strings`] and the prelude). The state's
//! memory is limited ([`heap`]), and a state that retains too much after a script is discarded.

mod call;
mod caller;
mod request;

pub(super) use request::{Argument, NO_ARGUMENT};

use super::THREADS_MAX;
use super::attempt::Attempt;
use super::cache::{SHORT, Sum};
use super::convert::ReplyFields;
use super::execute::Execution;
use super::functions::{self, LoadedLibrary, Loading};
use super::library::{self};
use super::stack::{Launcher, ScriptArgs};
use super::{random, strings};
use crate::handlers::ClientState;
use crate::job::{AbortReason, Job};
use crate::node::Node;
use crate::round::retry::AbortCause;
use crate::round::tasks::RoundContext;
use dcache_lua as _;
use dcache_lua::error::reply_error;
use dcache_lua::heap::{self, Heap};
use dcache_lua::{bits, json, msgpack, structs};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_state::clients::Wake;
use dcache_state::clients::memory::{ClientMemory, EXHAUSTED};
use dcache_state::view::{CachedView, View};
use mlua::state::{GcIncParams, GcMode};
use mlua::{Error, Function, HookTriggers, Lua, LuaOptions, MultiValue, Result, StdLib, Table, Value, VmState};
use request::ScriptRequest;
use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Between scripts, a state keeps garbage only up to 1/`KEPT_PART` of the node's memory for clients, and at most
/// `KEPT_BYTES_MAX`.
const KEPT_PART: usize = 32;
const KEPT_BYTES_MAX: usize = 64 << 20;

/// Running time after which a script no longer holds back its partition's log.
const GROUP_TIMEOUT: Duration = Duration::from_millis(10);

/// Number of Lua instructions between checks for an aborted script.
const HOOK_INTERVAL: u32 = 10_000;

/// Replaces `HOOK_INTERVAL` on a worker, where other clients wait and a single instruction can be slow.
const WORKER_HOOK_INTERVAL: u32 = 128;

/// Number of checks after which a script leaves its worker, whatever the clock says.
const WORKER_CHECKS_MAX: u32 = 200;

const RESTART: &str = "ERR the script must be restarted";

/// Maximum number of compiled scripts cached in one state.
const COMPILED_MAX: usize = 1000;

/// Maximum capacity of a buffer that is kept for reuse.
const BUFFER_BYTES_KEPT: usize = 64 << 10;

/// GC pause for short scripts: the heap may grow to this percentage of its live size between collections. It is high
/// because short scripts leave little garbage. Longer scripts use Lua's default, `GC_PAUSE`.
const GC_PAUSE_SHORT: i32 = 500;
const GC_PAUSE: i32 = 200;

/// Lua's default.
const GC_STEP_MULTIPLIER: i32 = 200;

/// The restrictions on a script, from its shebang or function flags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ScriptRules {
    /// Whether the script has no shebang line.
    pub is_plain: bool,
    pub is_read_only: bool,
    pub allows_cross_slot: bool,
    pub is_not_for_clusters: bool,
    /// Whether the script may start when the node is out of memory for writes.
    pub is_for_full_nodes: bool,
}

/// State of the script that is currently running.
pub(super) struct RunningScript {
    pub job: Arc<Job>,
    pub state: ClientState,
    pub rules: ScriptRules,
    /// Whether the script came in on the cluster port, where all keys must be in one slot.
    pub is_one_slot: bool,
    pub first_slot: Option<u16>,
}

/// Callbacks that the thread provides, because this crate neither sleeps nor logs.
#[derive(Clone, Copy, Debug)]
pub struct Outside {
    /// Blocks the current thread for the given duration, or until it is unparked.
    pub pause: fn(Duration),
    /// Logs a message at a level from 0 (debug) to 3 (warning).
    pub log: fn(u8, &[u8]),
}

pub(super) struct ScriptHost {
    pub node: Arc<Node>,
    /// This thread's index in the node's numbering: workers first, then script threads.
    pub worker: usize,
    /// This thread's index in the scripting numbering: script threads first, then workers.
    pub thread: usize,
    outside: Outside,
    /// Separate from the worker's view, which the caller of a script may hold.
    view: RefCell<CachedView>,
    pub running: RefCell<Option<RunningScript>>,
    /// The library that is being loaded, if any.
    pub loading: RefCell<Option<Loading>>,
    /// Whether the script was stopped so that it can run again, here or elsewhere.
    is_abandoned: Cell<bool>,
    is_ending: Cell<bool>,
    /// Whether the collector's settings may have changed, by `collectgarbage` or for a long script on a worker.
    is_gc_changed: Cell<bool>,
    /// The job's start time in Unix milliseconds. All of its commands see this time.
    pub now_ms: Cell<u64>,
    version: Cell<Version>,
    /// Number of times that the running script has been checked.
    checks: Cell<u32>,
    /// The script's latest command, and its reply.
    request: RefCell<ScriptRequest>,
    pub reply: RefCell<Vec<u8>>,
    /// The attempt of the current job.
    pub attempt: RefCell<Option<Box<Attempt>>>,
    /// Ends this thread's pause.
    pub wake: Wake,
}

impl ScriptHost {
    pub fn is_abandoned(&self) -> bool {
        self.is_abandoned.get()
    }

    /// Returns `true` if the script is being aborted.
    pub fn is_ending(&self) -> bool {
        self.is_ending.get()
    }

    /// Schedules a batched wake-up of the job's client.
    pub fn note_completed(&self, job: Arc<Job>) {
        self.node.scripts.note_completed(self.thread, job, self.node.now());
    }

    pub fn wake_completed(&self) {
        self.node.scripts.wake_completed(self.thread);
    }

    pub(super) fn pause(&self, time: Duration) {
        (self.outside.pause)(time);
    }

    pub fn version(&self) -> Version {
        self.version.get()
    }

    pub fn set_version(&self, version: Version) {
        self.version.set(version);
    }

    pub fn log(&self, level: u8, text: &[u8]) {
        (self.outside.log)(level, text);
    }

    /// Returns the current view, or the one that this thread is still using.
    #[inline]
    pub fn view(&self) -> Ref<'_, View> {
        if let Ok(mut cached) = self.view.try_borrow_mut() {
            self.node.view.refresh(&mut cached);
        }
        Ref::map(self.view.borrow(), |cached| &*cached.view)
    }

    /// Calls `run` with the means to run commands for the current job.
    #[inline]
    pub(super) fn execution<T>(
        &self,
        job: &Job,
        state: &mut ClientState,
        run: impl FnOnce(&mut Execution<'_>) -> T,
    ) -> T {
        let view = self.view();
        let mut attempt = self.attempt.borrow_mut();
        let attempt = attempt.as_mut().expect("commands run only within a job");
        run(&mut Execution { host: self, view: &view, job, attempt, state })
    }

    fn hook_triggers(&self) -> HookTriggers {
        HookTriggers::new().every_nth_instruction(if self.is_worker() { WORKER_HOOK_INTERVAL } else { HOOK_INTERVAL })
    }

    fn gc_pause(&self) -> i32 {
        if self.is_worker() { GC_PAUSE_SHORT } else { GC_PAUSE }
    }

    pub(super) fn is_worker(&self) -> bool {
        self.thread >= THREADS_MAX
    }

    /// Fails if the script must be aborted. Long-running library functions call this periodically.
    pub fn check(&self, lua: &Lua) -> Result<()> {
        self.reason_to_abort(lua).map_or(Ok(()), |why| Err(self.abort(lua, why)))
    }

    /// Returns the error that aborts the script, and makes sure that `pcall` cannot keep it alive.
    fn abort(&self, lua: &Lua, why: &str) -> Error {
        self.is_ending.set(true);
        install(lua, HookTriggers::new().every_line().every_nth_instruction(1));
        reply_error(why)
    }

    fn reason_to_abort(&self, lua: &Lua) -> Option<&'static str> {
        let running = self.running.borrow();
        match running.as_ref() {
            Some(running) if self.is_worker() => self.limit_time_on_worker(lua, &running.job),
            // This script is slower than most, so do not delay the batched wake-ups any longer.
            running => {
                self.wake_completed();
                if let Some(running) = running {
                    self.release_group_if_slow(&running.job);

                    // The first check can come at any instruction, because earlier scripts count towards the interval.
                    if self.count_check() > 0 {
                        self.check_time_limit(&running.job);
                    }
                }
            }
        }
        let is_late = self.loading.borrow().as_ref().is_some_and(|loading| self.node.now() > loading.until);
        match running.as_ref() {
            Some(running) if running.job.end() != AbortReason::Not => Some(stopped(&running.job)),
            _ if is_late => Some("ERR FUNCTION LOAD timeout"),
            _ => (self.is_ending.get() || self.is_abandoned.get()).then_some(RESTART),
        }
    }

    /// Counts a check of the running script, and returns the number of earlier ones.
    fn count_check(&self) -> u32 {
        self.checks.replace(self.checks.get().saturating_add(1))
    }

    fn check_time_limit(&self, job: &Job) {
        if self.node.now().saturating_sub(job.began()) >= self.node.scripts.time_limit() {
            job.end_by(AbortReason::TimeLimit);
        }
    }

    /// Keeps a slow script from delaying the replication of its partition.
    fn release_group_if_slow(&self, job: &Job) {
        let Ok(mut attempt) = self.attempt.try_borrow_mut() else { return };
        let Some(attempt) = attempt.as_mut().filter(|attempt| attempt.round.local.grouped().is_some()) else { return };

        if self.node.now().saturating_sub(job.began()) >= GROUP_TIMEOUT {
            attempt.release_group(&RoundContext::new(&self.node, &self.view(), self.worker));
        }
    }

    /// Undoes the running script, which then fails with `error`. Returns `false` if it has written without undo data.
    fn undo(&self, error: &str) -> bool {
        let running = self.running.borrow();
        let mut attempt = self.attempt.borrow_mut();
        let (Some(running), Some(attempt)) = (running.as_ref(), attempt.as_mut()) else { return true };
        if !attempt.can_undo(&running.job) {
            return false;
        }

        attempt.round.abort_cause.get_or_insert(AbortCause::Failed(WireError::Other(error.into())));
        self.is_abandoned.set(true);
        true
    }

    /// Returns whether the running script has changed no key, but has messages that wait for its commit.
    fn has_only_messages(&self) -> bool {
        let attempt = self.attempt.borrow();
        attempt.as_ref().is_some_and(|attempt| !attempt.messages.is_empty() && !attempt.round.local.has_changes())
    }

    /// Returns the error for a script that has written and has then been stopped.
    fn overrun(&self) -> Option<&'static str> {
        let running = self.running.borrow();
        let job = &running.as_ref()?.job;
        (job.end() != AbortReason::Not && job.has_written()).then(|| stopped(job))
    }

    /// Abandons a script that is too slow for a worker, unless it cannot be undone.
    fn limit_time_on_worker(&self, lua: &Lua, job: &Job) {
        let took = self.node.now().saturating_sub(job.began());
        if self.count_check() < WORKER_CHECKS_MAX && took <= SHORT {
            return;
        }
        if let Some(attempt) = self.attempt.borrow_mut().as_mut().filter(|attempt| attempt.can_undo(job)) {
            attempt.round.abort_cause.get_or_insert(AbortCause::Conflict);
            return self.is_abandoned.set(true);
        }
        // This worker may be the one that would run the sweep.
        self.check_time_limit(job);
        if !self.is_gc_changed.replace(true) {
            collect_at(lua, GC_PAUSE);
        }
    }
}

/// The errors with which the node refuses a script's first write. They mean that nothing was applied.
const REFUSALS: [&[u8]; 3] = [b"-OOM ", b"-NOREPLICAS ", b"-MISCONF "];

pub(super) fn stopped(job: &Job) -> &'static str {
    match job.end() {
        AbortReason::Killed if job.function().is_some() => "ERR Script killed by user with FUNCTION KILL.",
        AbortReason::Killed => "ERR Script killed by user with SCRIPT KILL.",
        AbortReason::TimeLimit => "ERR Script stopped: it ran longer than script-time-max",
        AbortReason::Shutdown => "CLUSTERDOWN the node is shutting down and has stopped the request",
        AbortReason::Not => RESTART,
    }
}

/// The addresses of the prelude's functions that start a script and report how it ended. They are short, scripts cannot
/// reach them, and they are never interrupted.
struct EntryPoints([*const std::ffi::c_void; 4]);

fn install(lua: &Lua, triggers: HookTriggers) {
    let hooked = lua.set_global_hook(triggers, |lua, debug| {
        let Some(host) = lua.app_data_ref::<Rc<ScriptHost>>() else { return Ok(VmState::Continue) };
        let Some(why) = host.reason_to_abort(lua) else { return Ok(VmState::Continue) };
        let error = host.abort(lua, why);

        let function = debug.function().to_pointer();
        let is_exempt = lua.app_data_ref::<EntryPoints>().is_some_and(|exempt| exempt.0.contains(&function));
        if is_exempt { Ok(VmState::Continue) } else { Err(error) }
    });
    debug_assert!(hooked.is_ok());
}

/// Sets the GC pause, as a percentage of the live size, and restarts the collector.
fn collect_at(lua: &Lua, pause: i32) {
    let usual = GcIncParams::default().pause(pause).step_multiplier(GC_STEP_MULTIPLIER);
    lua.gc_set_mode(GcMode::Incremental(usual));
    lua.gc_restart();
}

/// Checks that `text` compiles as a script. The error is the message for the client.
pub(crate) fn check(text: &[u8]) -> std::result::Result<(), String> {
    let (_, code) = first_line(text)?;
    let lua = Lua::new_with(StdLib::NONE, LuaOptions::new()).map_err(|error| format!("ERR {error}"))?;
    // Keep the chunk name alive so that it is not collected during parsing. The prelude does the same.
    let _name = lua.create_string("@user_script").map_err(|error| format!("ERR {error}"))?;
    let chunk = lua.load(code).set_name("@user_script").set_mode(mlua::chunk::ChunkMode::Text);
    chunk.into_function().map(drop).map_err(compile_error)
}

fn compile_error(error: Error) -> String {
    let why = match error {
        Error::SyntaxError { message, .. } => message,
        other => other.to_string(),
    };
    format!("ERR Error compiling script (new function): {why}")
}

/// A Lua state with the environment that scripts run in.
pub(super) struct Interpreter {
    pub lua: Lua,
    heap: Heap,
    /// The size of the state after its last collection between scripts.
    retained_bytes: usize,
    launcher: Launcher,
    fields: ReplyFields,
    environment: Table,
    run: Function,
    pub library_environment: Table,
    pub load: Function,
    run_function: Function,
    /// The function libraries that have been loaded into this state.
    pub libraries: BTreeMap<String, LoadedLibrary>,
    compiled: BTreeMap<Sum, (Function, ScriptRules)>,
    flushes: u64,
}

/// A per-thread executor that takes jobs and runs them.
pub struct LuaVm {
    pub(super) host: Rc<ScriptHost>,
    pub(super) thread: usize,
    state: Option<Interpreter>,
}

/// The Lua code to run.
pub(super) enum ScriptTarget {
    /// A compiled script.
    Script(Sum),
    /// A library function.
    Function(Function),
}

impl LuaVm {
    /// Creates the VM for script thread number `thread`.
    pub fn new(node: &Arc<Node>, thread: usize, outside: Outside) -> LuaVm {
        LuaVm::make(node, thread, node.config().workers.max(1) + thread, outside)
    }

    /// Creates the VM that `worker` uses to run short scripts.
    pub fn of_worker(node: &Arc<Node>, worker: usize, outside: Outside) -> LuaVm {
        LuaVm::make(node, THREADS_MAX + worker, worker, outside)
    }

    fn make(node: &Arc<Node>, thread: usize, worker: usize, outside: Outside) -> LuaVm {
        let current = std::thread::current();
        let host = ScriptHost {
            node: Arc::clone(node),
            worker,
            thread,
            outside,
            view: RefCell::new(node.view.cached()),
            running: RefCell::default(),
            loading: RefCell::default(),
            is_abandoned: Cell::new(false),
            is_ending: Cell::new(false),
            is_gc_changed: Cell::new(false),
            now_ms: Cell::new(0),
            version: Cell::new(Version::Resp2),
            checks: Cell::new(0),
            request: RefCell::default(),
            reply: RefCell::default(),
            attempt: RefCell::default(),
            wake: Arc::new(move || current.unpark()),
        };
        LuaVm { host: Rc::new(host), thread, state: None }
    }

    pub(super) fn state_if_any(&mut self) -> Option<&mut Interpreter> {
        self.state.as_mut()
    }

    pub(super) fn state(&mut self) -> Result<&mut Interpreter> {
        let state = match self.state.take() {
            Some(state) => state,
            None => Interpreter::new(&self.host)?,
        };
        Ok(self.state.insert(state))
    }

    /// Compiles a script unless it is already cached in this state, and returns the restrictions that its shebang sets.
    /// The error is the message for the client.
    pub(super) fn compile(&mut self, sum: &Sum, text: &[u8]) -> std::result::Result<ScriptRules, String> {
        let flushes = self.host.node.scripts.flushes.load(Relaxed);
        let state = self.state().map_err(|error| format!("ERR Error creating the Lua state: {error}"))?;
        if state.flushes != flushes || state.compiled.len() >= COMPILED_MAX {
            state.compiled.clear();
            state.flushes = flushes;
        }
        if let Some((_, rules)) = state.compiled.get(sum) {
            return Ok(*rules);
        }
        let (rules, code) = first_line(text)?;
        let chunk = state.lua.load(code).set_name("@user_script").set_mode(mlua::chunk::ChunkMode::Text);
        match chunk.set_environment(state.environment.clone()).into_function() {
            Ok(function) => {
                state.compiled.insert(*sum, (function, rules));
                Ok(rules)
            }
            Err(error) => {
                self.tidy();
                Err(compile_error(error))
            }
        }
    }

    /// Runs a compiled script or a function, and encodes its result in RESP `version`. Returns `None` if the
    /// attempt was abandoned.
    pub(super) fn run(
        &mut self,
        target: &ScriptTarget,
        name: Option<&str>,
        running: RunningScript,
        args: ScriptArgs<'_>,
        version: Version,
    ) -> Option<Vec<u8>> {
        let host = Rc::clone(&self.host);
        *host.running.borrow_mut() = Some(running);
        host.version.set(Version::Resp2);
        host.is_ending.set(false);
        host.checks.set(0);
        let mut ended = self.run_in_state(target, name, args, version);

        // The node has caused these errors, so they must not leave half a script.
        if ended.starts_with(b"-") {
            if self.state.as_ref().is_some_and(|state| state.heap.was_refused()) {
                host.undo(EXHAUSTED);
            } else if let Some(error) = host.overrun().filter(|error| !host.undo(error)) {
                ended = format!("-{error}: part of the script ran\r\n").into_bytes();
            } else if host.has_only_messages() && REFUSALS.iter().any(|code| ended.starts_with(code)) {
                host.undo(&String::from_utf8_lossy(ended[1..].trim_ascii_end()));
            }
        }

        *host.running.borrow_mut() = None;
        self.tidy();
        (!host.is_abandoned.take()).then_some(ended)
    }

    fn run_in_state(
        &mut self,
        target: &ScriptTarget,
        name: Option<&str>,
        args: ScriptArgs<'_>,
        version: Version,
    ) -> Vec<u8> {
        let own = Rc::clone(&self.host);
        let name = || match target {
            ScriptTarget::Function(_) => name.unwrap_or_default(),
            ScriptTarget::Script(sum) => std::str::from_utf8(sum).unwrap_or_default(),
        };

        let mut out = Vec::new();
        let result = self.state().and_then(|state| {
            let (run, function) = match target {
                ScriptTarget::Function(function) => (&state.run_function, function),
                ScriptTarget::Script(sum) => match state.compiled.get(sum) {
                    Some((function, _)) => (&state.run, function),
                    None => return Ok(()),
                },
            };

            let (is_ok, value) = state.launcher.run(&state.lua, run, function, args)?;
            if is_ok {
                super::convert::to_reply(&value, own.version.get(), &state.fields, &mut Reply::new(&mut out, version))?;
                return Ok(());
            }
            write_failure(&value, name(), &mut Reply::new(&mut out, version))
        });

        if let Err(error) = result {
            out.clear();
            let text = match own.running.borrow().as_ref() {
                // The script was aborted while its result was being processed.
                Some(running) if running.job.end() != AbortReason::Not => stopped(&running.job).to_owned(),
                _ => format!("ERR Error running script {}, {error}", name()),
            };
            super::convert::write_error(text.as_bytes(), &mut Reply::new(&mut out, version));
        }
        out
    }

    /// Clears the abort state and restores the normal hook.
    pub(super) fn calm(&self) {
        if self.host.is_ending.replace(false)
            && let Some(state) = &self.state
        {
            install(&state.lua, self.host.hook_triggers());
        }
    }

    /// Prepares the state for the next script.
    pub(super) fn tidy(&mut self) {
        self.calm();
        self.host.request.borrow_mut().clear();
        if self.host.reply.borrow().capacity() > BUFFER_BYTES_KEPT {
            self.host.reply.take();
        }

        let Some(state) = &mut self.state else { return };
        json::reset(&state.lua);
        random::reset(&state.lua);
        let is_tuned = state.heap.end_script();
        if is_tuned {
            install(&state.lua, self.host.hook_triggers());
        }

        // Restarting the collector triggers a collection, so skip it if no script can have changed the GC settings.
        if self.host.is_gc_changed.replace(false) || is_tuned {
            collect_at(&state.lua, self.host.gc_pause());
        }

        if !state.trim(self.host.node.clients().memory()) {
            self.state = None;
        }

        let used = self.state.as_ref().map_or(0, |state| state.heap.used_bytes());
        if let Some(thread) = self.host.node.scripts.running.get(self.thread) {
            thread.lua_bytes.store(used as u64, Relaxed);
        }
    }
}

impl Interpreter {
    fn new(host: &Rc<ScriptHost>) -> Result<Interpreter> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::new())?;
        lua.set_app_data(Rc::clone(host));
        strings::install(&lua, host)?;
        random::install(&lua, host)?;
        super::stack::speed_up_tonumber(&lua)?;
        let ours = lua.create_table()?;
        let redis = library::redis(&lua, host)?;
        let loading = functions::loading_table(&lua, host, &redis)?;
        ours.raw_set("redis", redis)?;
        ours.raw_set("cjson", json::library(&lua)?)?;
        ours.raw_set("cmsgpack", msgpack::library(&lua)?)?;
        ours.raw_set("struct", structs::library(&lua)?)?;
        ours.raw_set("bit", bits::library(&lua)?)?;
        ours.raw_set("os", library::os(&lua, host)?)?;
        let revealed = lua.create_function(|lua, error: Value| match error {
            Value::Error(error) => library::revealed(lua, &error),
            other => Ok(other),
        })?;
        let is_compiled = lua.create_function(|_, text: Value| {
            Ok(text.as_string().is_some_and(|text| text.as_bytes().first() == Some(&27)))
        })?;
        let place = lua.create_function(|lua, (level, _): (usize, MultiValue)| {
            let found = lua.inspect_stack(level, |debug| {
                let source = debug.source();
                let name = source.source.as_deref().unwrap_or_default().to_owned();
                (source.what == "C", name, debug.current_line().map_or(-1, |line| line as i64))
            });
            let Some((is_c, source, line)) = found else { return Ok(None) };
            let table = lua.create_table()?;
            table.raw_set("what", if is_c { "C" } else { "Lua" })?;
            table.raw_set("source", source)?;
            table.raw_set("currentline", line)?;
            Ok(Some(table))
        })?;
        let owner = Rc::clone(host);
        let note_gc_change = lua.create_function(move |_, ()| Ok(owner.is_gc_changed.replace(true)))?;
        let owner = Rc::clone(host);
        let is_ending = lua.create_function(move |_, ()| Ok(owner.is_ending()))?;
        let owner = Rc::clone(host);
        let before_coroutine = lua.create_function(move |lua, ()| {
            heap::shorten_hook_interval(lua);
            owner.check(lua)
        })?;

        let prelude = lua.load(include_str!("prelude.lua")).set_name("=dcache");
        let (environment, run, library_environment, load, run_function, handle) =
            prelude.call((ours, revealed, is_compiled, place, loading, note_gc_change, is_ending, before_coroutine))?;
        lua.set_app_data(EntryPoints([&run, &load, &run_function, &handle].map(Function::to_pointer)));

        collect_at(&lua, host.gc_pause());
        install(&lua, host.hook_triggers());
        Ok(Interpreter {
            launcher: Launcher::new(&lua)?,
            fields: ReplyFields::new(&lua)?,
            heap: Heap::new(&lua, host.node.clients().memory())?,
            retained_bytes: 0,
            lua,
            environment,
            run,
            library_environment,
            load,
            run_function,
            libraries: BTreeMap::new(),
            compiled: BTreeMap::new(),
            flushes: 0,
        })
    }

    /// Frees the garbage of a large script. Returns `false` if the state is too large to keep.
    fn trim(&mut self, memory: &ClientMemory) -> bool {
        let kept_bytes = (memory.limit_max() / KEPT_PART).min(KEPT_BYTES_MAX);
        if self.heap.used_bytes() <= self.retained_bytes + kept_bytes {
            return true;
        }

        let is_collected = self.lua.gc_collect().is_ok();
        self.retained_bytes = self.heap.used_bytes();

        // Compiled scripts and libraries are costly to load again, so they stay while memory is plentiful.
        is_collected && self.retained_bytes <= (memory.available() / 4).clamp(kept_bytes, KEPT_BYTES_MAX)
    }
}

pub(super) const NO_MEMORY: &str = "ERR not enough memory for the script";

/// Writes the error that a script raised, in Redis's format.
fn write_failure(value: &Value, name: &str, reply: &mut Reply<'_>) -> Result<()> {
    let Value::Table(table) = value else {
        let text = match value {
            Value::String(text) => text.to_string_lossy(),
            _ => "execution failure".into(),
        };
        let text: String = text.chars().take(100).collect();
        super::convert::write_error(format!("ERR Error running script {name}, {text}").as_bytes(), reply);
        return Ok(());
    };
    let text = |field: &str| -> Result<Vec<u8>> {
        Ok(match table.raw_get::<Value>(field)? {
            Value::String(text) => text.as_bytes().to_vec(),
            Value::Integer(number) => number.to_string().into_bytes(),
            Value::Number(number) => dcache_lua::format::general(number, 14).into_bytes(),
            _ => Vec::new(),
        })
    };
    let mut message = text("err")?;
    let source = text("source")?;
    let line = text("line")?;

    if message.is_empty() {
        message = b"ERR unknown error".to_vec();
    }
    if !source.is_empty() && !line.is_empty() {
        message.extend_from_slice(format!(" script: {name}, on ").as_bytes());
        message.extend_from_slice(&[&source[..], b":", &line[..], b"."].concat());
    }
    super::convert::write_error(&message, reply);
    Ok(())
}

/// Parses the script's shebang line, if any. Returns the script's rules and its code.
pub(super) fn first_line(text: &[u8]) -> std::result::Result<(ScriptRules, &[u8]), String> {
    if !text.starts_with(b"#!") {
        return Ok((
            ScriptRules { is_plain: true, allows_cross_slot: true, is_for_full_nodes: true, ..ScriptRules::default() },
            text,
        ));
    }

    let Some(end) = text.iter().position(|&byte| byte == b'\n') else {
        return Err("ERR Invalid script shebang".into());
    };
    let line = String::from_utf8_lossy(&text[..end]).into_owned();
    let mut args = line.split_ascii_whitespace();
    let engine = args.next().unwrap_or_default();
    if engine != "#!lua" {
        return Err(format!("ERR Unexpected engine in script shebang: {engine}"));
    }

    let mut rules = ScriptRules::default();
    for arg in args {
        let Some(flags) = arg.strip_prefix("flags=") else {
            return Err(format!("ERR Unknown lua shebang option: {arg}"));
        };
        for flag in flags.split(',').filter(|flag| !flag.is_empty()) {
            match flag {
                "no-writes" => {
                    rules.is_read_only = true;
                    rules.is_for_full_nodes = true;
                }
                "allow-oom" => rules.is_for_full_nodes = true,
                "allow-stale" => {}
                "no-cluster" => rules.is_not_for_clusters = true,
                "allow-cross-slot-keys" => rules.allows_cross_slot = true,
                _ => return Err(format!("ERR Unexpected flag in script shebang: {flag}")),
            }
        }
    }
    Ok((rules, &text[end..]))
}
