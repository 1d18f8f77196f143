//! The interface through which a participant runs the scripts of a pipeline. `script/in_round.rs` implements it.

use super::participant::Participant;
use super::tasks::RoundContext;
use dcache_commands::Command;
use dcache_protocol::peer::DataHeader;
use dcache_protocol::resp::parse::Args;

/// A worker's means of running scripts.
pub(crate) trait ScriptRunner {
    /// Prepares to run the scripts of one step for the user that `header` names. This node must know that user.
    fn begin_step(&self, cx: &RoundContext<'_>, header: DataHeader) -> Box<dyn StepScripts + '_>;
}

/// The state that the scripts of one step share.
pub(crate) trait StepScripts {
    /// Runs a script whose declared slots `participant` holds, and returns its reply. After `None`, the round must abort.
    fn run(&mut self, cx: &RoundContext<'_>, participant: &mut Participant, call: ScriptCall<'_>) -> Option<Vec<u8>>;
}

/// A script that a step has to run.
#[derive(Clone, Copy)]
pub(crate) struct ScriptCall<'a> {
    pub command: &'static Command,
    pub args: Args<'a>,
    pub database: u16,
    /// The time that the script's commands see.
    pub now_ms: u64,
}
