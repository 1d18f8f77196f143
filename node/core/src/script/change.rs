//! Client commands that change the cluster metadata, such as `FUNCTION LOAD`, `ACL SETUSER` and `CONFIG SET`.
//!
//! A script thread validates the command and turns it into a proposal, which the caller commits to the metadata log.
//! The client gets its reply once this node has applied the change.
//!
//! ```text
//! FUNCTION LOAD ─► trial load on a script thread ─► Proposal ─► the metadata log ─► Node::publish ─► the reply
//! ```

use super::functions::{LOAD_TIMEOUT, head_of};
use super::machine::LuaVm;
use super::repeats::Repeats;
use super::run::ScriptOutcome;
use super::{Scripts, WakeCell};
use crate::job::{EncodedRequest, Job, JobState, Kind};
use crate::node::Node;
use dcache_cluster::metadata::Command as Change;
use dcache_cluster::metadata::libraries::{
    LIBRARIES_BYTES_MAX, LIBRARIES_MAX, LIBRARY_BYTES_MAX, Libraries, Library, Restore, exists,
};
use dcache_commands::Command;
use dcache_protocol::Epoch;
use dcache_protocol::FailureTimeout;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::RequestContext;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_rdb::payload;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::access::AclStore;
use dcache_state::clients::Wake;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const NOT_TEXT: &str = "library code must be valid UTF-8";

/// Maximum number of proposals in progress.
const PROPOSALS_MAX: usize = 64;

/// A proposed metadata change and the job that waits for it.
#[derive(Debug)]
pub struct Proposal {
    /// The change to commit.
    pub change: Change,
    job: Arc<Job>,
    /// The reply to send once the change has been committed and applied.
    reply: Vec<u8>,
    version: Version,
    at: Duration,
    epoch: Epoch,
}

/// Proposals that have not been submitted yet, and committed proposals that have not been applied yet.
#[derive(Debug, Default)]
pub(super) struct PendingProposals {
    proposals: Mutex<Vec<Proposal>>,
    awaited: Mutex<Vec<Proposal>>,
    /// Whether any committed proposal is waiting to be applied on this node (`awaited` is non-empty).
    is_awaited: AtomicBool,
    open: AtomicUsize,
    wake: WakeCell,
    /// The source of the proposals of `ACL LOAD`, if the node has an `aclfile`.
    acl_store: OnceLock<Box<dyn AclStore>>,
}

impl Scripts {
    /// Sets the callback that is invoked when a proposal is queued.
    pub fn on_proposal(&self, wake: Wake) {
        // Called once, when the node starts.
        let _ = self.proposals.wake.0.set(wake);
    }

    /// Takes the queued proposals. Each must be passed to either [`Node::on_committed`] or [`Scripts::refused`].
    pub fn take_proposals(&self) -> Vec<Proposal> {
        std::mem::take(&mut *self.proposals.proposals.lock())
    }

    pub(super) fn propose(&self, job: &Arc<Job>, change: Change, reply: Vec<u8>, now: Duration) {
        let version = job.request().context.version;
        let proposal = Proposal { change, job: Arc::clone(job), reply, version, at: now, epoch: Epoch(0) };
        let open = self.proposals.open.fetch_add(1, Relaxed);
        if open >= PROPOSALS_MAX {
            let reason = "too many metadata changes are in progress".into();
            return self.refused(proposal, &WireError::TryAgain { reason });
        }
        self.proposals.proposals.lock().push(proposal);
        if let Some(wake) = self.proposals.wake.0.get() {
            wake();
        }
    }

    /// Proposes a change that no client waits for.
    pub(crate) fn propose_detached(&self, change: Change, now: Duration) {
        let request = EncodedRequest::new(RequestContext::default(), Vec::new());
        let job = Arc::new(Job::new(Kind::Thread, request, now));
        self.propose(&job, change, Vec::new(), now);
    }

    /// Replies to the client of a proposal that was not committed.
    pub fn refused(&self, proposal: Proposal, error: &WireError) {
        // Cluster clients send the command to several nodes at once. Another node has already deleted the library, so
        // report success.
        if proposal.job.request().is_one_slot
            && matches!(proposal.change, Change::DeleteLibrary { .. })
            && matches!(error, WireError::Other(text) if text.ends_with("Library not found"))
        {
            return self.respond(proposal);
        }
        let mut bytes = Vec::new();
        Reply::new(&mut bytes, proposal.version).error(error);
        self.respond(Proposal { reply: bytes, ..proposal });
    }

    fn respond(&self, proposal: Proposal) {
        self.proposals.open.fetch_sub(1, Relaxed);
        proposal.job.reply.settle(JobState::Finished(ReplyBuffer::from(proposal.reply)));
        proposal.job.wake();
    }

    /// Replies to the committed proposals that are applied as of `epoch`, and to those that have waited longer than the
    /// timeout.
    pub(crate) fn acts_on(&self, epoch: Epoch, now: Duration, timeout: FailureTimeout) {
        if !self.proposals.is_awaited.load(Relaxed) {
            return;
        }
        let is_due = |one: &mut Proposal| one.epoch <= epoch || now.saturating_sub(one.at) >= timeout.client_change();
        let due: Vec<Proposal> = {
            let mut awaited = self.proposals.awaited.lock();
            let due = awaited.extract_if(.., is_due).collect();
            self.proposals.is_awaited.store(!awaited.is_empty(), Relaxed);
            due
        };

        for proposal in due {
            self.respond(proposal);
        }
    }
}

impl PendingProposals {
    /// Returns whether a committed proposal has not been applied on this node yet.
    pub(super) fn are_awaited(&self) -> bool {
        self.is_awaited.load(Relaxed)
    }
}

impl Node {
    /// Sets the file for `ACL LOAD` and `ACL SAVE`. Must be called at most once.
    pub fn set_acl_store(&self, store: Box<dyn AclStore>) {
        assert!(self.scripts.proposals.acl_store.set(store).is_ok(), "a node has one ACL file");
    }

    /// Records that `proposal` was committed at `epoch`. The client gets its reply once this node has applied that
    /// epoch.
    pub fn on_committed(&self, proposal: Proposal, epoch: Epoch) {
        let now = self.now();
        {
            let mut awaited = self.scripts.proposals.awaited.lock();
            awaited.push(Proposal { epoch, at: now, ..proposal });
            self.scripts.proposals.is_awaited.store(true, Relaxed);
        }
        // The epoch may have been applied already.
        self.scripts.acts_on(self.epoch_in_force(), now, self.failure_timeout());
    }
}

impl LuaVm {
    /// Validates a command that changes the metadata. Returns the change to propose, or an immediate reply.
    pub(super) fn run_change(
        &mut self,
        node: &Node,
        request: &EncodedRequest,
        command: &'static Command,
        args: Args<'_>,
    ) -> ScriptOutcome {
        if node.is_out_of_memory_for(&node.view(), command, args, request.context.database) {
            return ScriptOutcome::Refused(WireError::OutOfMemory);
        }
        let mut reply = Vec::new();
        let repeats = request.is_one_slot.then_some(&node.scripts.repeats);
        let acl_store = node.scripts.proposals.acl_store.get().map(Box::as_ref);

        let change = match command.name {
            "function|load" => self.change_to_load(node, repeats, args).map(|(name, change)| {
                Reply::new(&mut reply, request.context.version).bulk(&name);
                change
            }),
            "acl|setuser" => crate::handlers::acl::change_of_user(&node.view(), args).map(Some),
            "acl|deluser" => crate::handlers::acl::change_to_delete(&node.view(), args).map(|(count, change)| {
                Reply::new(&mut reply, request.context.version).integer(count as i64);
                Some(change)
            }),
            "acl|load" => crate::handlers::acl::change_from_file(node, acl_store).map(Some),
            "acl|save" => crate::handlers::acl::save_to_file(node, acl_store).map(|()| None),
            "function|delete" => change_to_delete(node, repeats, args),
            "function|flush" => change_to_flush(node, repeats, args).map(Some),
            "config|set" => {
                let by =
                    node.clients().find(request.context.client).map(|client| client.user_name()).unwrap_or_default();
                crate::handlers::config::proposed_change(node, request.context.database, args, &by)
            }
            _ => self.change_to_restore(node, repeats, args),
        };
        match change {
            Ok(change) => {
                if reply.is_empty() {
                    Reply::new(&mut reply, request.context.version).ok();
                }
                match change {
                    Some(change) => ScriptOutcome::Proposed(Box::new(change), reply),
                    None => ScriptOutcome::Replied(reply),
                }
            }
            Err(text) => {
                Reply::new(&mut reply, request.context.version).error(&format!("ERR {text}").as_str());
                ScriptOutcome::Replied(reply)
            }
        }
    }

    /// Validates `FUNCTION LOAD`. Returns the library's name and the change, which is `None` if the client has already
    /// loaded the same library through another node.
    fn change_to_load(
        &mut self,
        node: &Node,
        repeats: Option<&Repeats>,
        args: Args<'_>,
    ) -> Result<(String, Option<Change>), String> {
        let mut argv = args.iter().skip(2).peekable();
        let mut replaces = false;
        while argv.len() > 1 {
            let arg = argv.next().unwrap_or_default();
            if !arg.eq_ignore_ascii_case(b"replace") {
                return Err(format!("Unknown option given: {}", String::from_utf8_lossy(arg)));
            }
            replaces = true;
        }
        let code = argv.next().ok_or("Function code is missing")?;
        let known = node.view().metadata.clone();
        if let Some(repeats) = repeats
            && let Some(name) = is_repeated(repeats, code, &known.libraries)?
            && !replaces
        {
            return Ok((name, None));
        }
        let is_known = |name: &str| !replaces && known.libraries.contains_key(name);
        let (name, library) = self.library(code, is_known)?;
        // Other nodes may be receiving the same command concurrently.
        let replaces = replaces || repeats.is_some();
        Ok((name.clone(), Some(Change::SetLibrary { name, library: Arc::new(library), replaces })))
    }

    /// Loads a submitted function library as a test, before it is proposed. Returns its name and the library with the
    /// functions that it registers.
    fn library(&mut self, code: &[u8], is_known: impl Fn(&str) -> bool) -> Result<(String, Library), String> {
        if code.len() > LIBRARY_BYTES_MAX {
            return Err(format!("the library is longer than {LIBRARY_BYTES_MAX} bytes"));
        }
        let code = std::str::from_utf8(code).map_err(|_| NOT_TEXT)?;
        let (name, _) = head_of(code)?;
        if is_known(&name) {
            return Err(exists(&name));
        }
        let registered = self.load(code, LOAD_TIMEOUT);
        // Loading may have allocated a lot of memory.
        self.tidy();
        let functions = registered?.into_iter().map(|(name, (function, _))| (name, function)).collect();
        Ok((name, Library { code: code.into(), functions }))
    }

    fn change_to_restore(
        &mut self,
        node: &Node,
        repeats: Option<&Repeats>,
        args: Args<'_>,
    ) -> Result<Option<Change>, String> {
        if args.len() > 4 {
            return Err(misfit(args));
        }
        let policy = match args.get(3).map(<[u8]>::to_ascii_lowercase).as_deref() {
            None | Some(b"append") => Restore::Append,
            Some(b"replace") => Restore::Replace,
            Some(b"flush") => Restore::Flush,
            Some(_) => {
                return Err("Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.".into());
            }
        };
        let known = node.view().metadata.clone();
        let mut libraries = Libraries::new();
        let mut are_repeated = false;
        for code in payload::libraries_of(args.get(2).unwrap_or_default(), LIBRARIES_MAX, LIBRARIES_BYTES_MAX)? {
            let (name, library) = self.library(&code, |name| libraries.contains_key(name))?;
            let is_repeated = match repeats {
                Some(repeats) => is_repeated(repeats, &code, &known.libraries)?.is_some(),
                None => false,
            };
            match is_repeated && policy == Restore::Append {
                true => are_repeated = true,
                false => _ = libraries.insert(name, Arc::new(library)),
            }
        }
        let is_nothing = are_repeated && libraries.is_empty();
        Ok((!is_nothing).then_some(Change::RestoreLibraries { libraries, policy }))
    }
}

/// Returns the library's name if this load repeats one that the client sent to another node.
fn is_repeated(repeats: &Repeats, code: &[u8], known: &Libraries) -> Result<Option<String>, String> {
    let code = std::str::from_utf8(code).map_err(|_| NOT_TEXT)?;
    let (name, _) = head_of(code)?;
    Ok(repeats.bring(&name, code, known.get(&name).map(Arc::as_ref)).then_some(name))
}

fn change_to_delete(node: &Node, repeats: Option<&Repeats>, args: Args<'_>) -> Result<Option<Change>, String> {
    let name = std::str::from_utf8(args.get(2).unwrap_or_default()).unwrap_or_default();
    match repeats {
        _ if node.view().metadata.libraries.contains_key(name) => {
            let name = name.to_owned();
            if let Some(repeats) = repeats {
                repeats.delete([&name].into_iter());
            }
            Ok(Some(Change::DeleteLibrary { name }))
        }
        Some(repeats) if repeats.has_gone(name, node.now()) => Ok(None),
        _ => Err("Library not found".into()),
    }
}

fn change_to_flush(node: &Node, repeats: Option<&Repeats>, args: Args<'_>) -> Result<Change, String> {
    if args.len() > 3 {
        return Err(misfit(args));
    }
    let is_mode = |arg: &[u8]| arg.eq_ignore_ascii_case(b"sync") || arg.eq_ignore_ascii_case(b"async");
    match args.get(2).is_none_or(is_mode) {
        true => {
            if let Some(repeats) = repeats {
                repeats.flush(&node.view().metadata.libraries);
            }
            Ok(Change::RestoreLibraries { libraries: Libraries::new(), policy: Restore::Flush })
        }
        false => Err("FUNCTION FLUSH only supports SYNC|ASYNC option".into()),
    }
}

fn misfit(args: Args<'_>) -> String {
    let name = String::from_utf8_lossy(args.get(1).unwrap_or_default());
    format!("unknown subcommand or wrong number of arguments for '{name}'. Try FUNCTION HELP.")
}
