//! The confirmation flow for cluster changes, from the key press to the result.
//!
//! Every change is previewed and confirmed before it is sent. A read-only dashboard shows the equivalent CLI command
//! instead. `tab/prompt.rs` draws the prompt.

use super::{App, Purpose, Screen};
use crate::change::{self, Accepted, ClusterChange, Notice};
use crate::event::{ApiCall, ApiResponse, LoopEffect};
use crate::keymap::Action;
use crate::table::{Pane, Target};
use crate::theme::Meaning;
use crossterm::event::{KeyCode, KeyEvent};
use dcache_protocol::Share;
use dcache_protocol::control::NodeStatus;
use dcache_protocol::operation::{OperationState, OperationStatus, Plan};
use ratatui::layout::Size;

/// Minimum terminal size for a prompt. A smaller terminal cannot show the preview, so changes are refused.
const PROMPT_MIN_SIZE: Size = Size { width: 60, height: 15 };

/// A cluster change and its progress through the confirmation prompt.
#[derive(Clone, Debug, PartialEq)]
pub struct PendingChange {
    pub change: ClusterChange,
    pub stage: Stage,
    pub notice: Notice,
    /// Whether Enter confirms the change. Initially `false`, because Enter also opens a node and could be pressed
    /// twice.
    pub is_yes_selected: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Stage {
    /// Waiting for the cluster to return a plan.
    Planning,
    /// Waiting for the user to confirm. Holds the call to send on confirmation.
    Confirming(ApiCall),
    /// Confirmed, and waiting for the cluster's response.
    Running,
    Done,
    Failed,
}

impl App {
    pub(super) fn begin_change(&mut self, action: Action) -> LoopEffect {
        match (action, self.target()) {
            (Action::Expire, Target::Key(key)) => self.begin_input(Purpose::Ttl(key), String::new()),
            (Action::SetLimit, Target::Namespace(namespace)) => {
                self.begin_input(Purpose::Limit { namespace }, String::new())
            }
            (Action::Delete, Target::Key(key)) => return self.propose(ClusterChange::Delete { key }),
            (Action::Delete, Target::Connection { id, address }) => {
                return self.propose(ClusterChange::Disconnect { id, address });
            }
            (Action::Expire | Action::SetLimit | Action::Delete, _) => self.notice = Some("nothing is selected".into()),
            _ => match self.wanted(action) {
                Ok(change) => return self.propose(change),
                Err(why) => self.notice = Some(why),
            },
        }
        LoopEffect::None
    }

    /// Asks for confirmation of a change. Every change passes through here, which enforces read-only mode.
    pub(super) fn propose(&mut self, change: ClusterChange) -> LoopEffect {
        if self.read_only {
            let why = match self.playing {
                Some(_) => "this is a recording",
                None if self.protected => "this context is protected",
                None => "--read-only",
            };
            return self.refuse(format!("changes disabled ({why}); run: {}", self.cli_command(&change)));
        }
        if self.is_too_small_to_prompt() {
            return self.refuse(format!("terminal too small; run: {}", self.cli_command(&change)));
        }

        let notice = self.preview(&change);
        let call = match change.clone() {
            ClusterChange::Drain { node } => {
                self.prompt = Some(PendingChange { change, stage: Stage::Planning, notice, is_yes_selected: false });
                return LoopEffect::Call(ApiCall::Plan { node });
            }
            change => ApiCall::Change(change),
        };
        self.prompt = Some(PendingChange { change, stage: Stage::Confirming(call), notice, is_yes_selected: false });
        LoopEffect::None
    }

    /// Returns the CLI command for a change. It names the context if the user has several.
    pub fn cli_command(&self, change: &ClusterChange) -> String {
        match self.contexts.len() > 1 && self.contexts.contains(&self.context) {
            true => change.command().replacen("dcache", &format!("dcache -c {}", self.context), 1),
            false => change.command(),
        }
    }

    /// Handles a key press while a prompt is open.
    pub(super) fn handle_prompt_key(&mut self, mut prompt: PendingChange, key: KeyEvent) -> LoopEffect {
        let is_enter = key.code == KeyCode::Enter && matches!(prompt.stage, Stage::Confirming(_));
        let is_yes = matches!(key.code, KeyCode::Char('y' | 'Y')) || (is_enter && prompt.is_yes_selected);
        let is_no =
            matches!(key.code, KeyCode::Esc | KeyCode::Char('n' | 'N' | 'q')) || (is_enter && !prompt.is_yes_selected);
        let is_turn = matches!(key.code, KeyCode::Left | KeyCode::Right | KeyCode::Tab | KeyCode::BackTab);

        match prompt.stage {
            Stage::Done | Stage::Failed => return LoopEffect::None,
            Stage::Confirming(call) if is_yes && !self.is_too_small_to_prompt() => {
                prompt.stage = Stage::Running;
                self.prompt = Some(prompt);
                return LoopEffect::Call(call);
            }
            Stage::Running if is_no => {
                self.notice = Some(format!("{}: the result will appear here", prompt.change.name()));
            }
            _ if is_no => {}
            _ => {
                prompt.is_yes_selected ^= is_turn;
                self.prompt = Some(prompt);
            }
        }
        LoopEffect::None
    }

    pub(super) fn on_response(&mut self, response: ApiResponse) -> LoopEffect {
        match response {
            ApiResponse::Planned { node, result } => {
                self.planned(&node, result);
                LoopEffect::None
            }
            ApiResponse::Changed { change, result } => self.changed(change, result),
        }
    }

    fn planned(&mut self, node: &str, result: Result<Box<Plan>, Vec<String>>) {
        let is_awaited = |prompt: &&mut PendingChange| {
            prompt.stage == Stage::Planning
                && matches!(&prompt.change, ClusterChange::Drain { node: awaited } if awaited == node)
        };
        // Ignore the plan if the user has closed its prompt.
        let Some(prompt) = self.prompt.as_mut().filter(is_awaited) else { return };
        match result {
            Ok(plan) => {
                prompt.notice = change::plan_notice(&plan);
                prompt.stage = Stage::Confirming(ApiCall::Drain { node: node.into(), plan });
            }
            Err(why) => {
                prompt.notice = failure(why);
                prompt.stage = Stage::Failed;
            }
        }
    }

    fn changed(&mut self, change: ClusterChange, result: Result<Accepted, Vec<String>>) -> LoopEffect {
        let (stage, notice) = match &result {
            Ok(done) => (Stage::Done, change::result_notice(&change, done)),
            Err(why) => (Stage::Failed, failure(why.clone())),
        };
        let first = notice.first().cloned();
        if let Some((meaning, text)) = first.clone() {
            self.see(meaning, format!("requested here: {}: {text}", change.name()));
        }

        let begun = matches!((&change, &result), (ClusterChange::Drain { .. }, Ok(_)));
        if change.request().is_some() {
            self.reload(Pane::Browser);
            self.reload(Pane::Value);
            self.query_due = std::time::Duration::ZERO;
        }

        match (&change, result) {
            (_, Ok(Accepted::Operation(status))) if !self.paused => self.learn(*status),
            (ClusterChange::Command { name, .. }, Ok(Accepted::Reply(reply))) => {
                self.prompt.take_if(|prompt| prompt.change == change && prompt.stage == Stage::Running);
                self.open_text(name.clone(), crate::value::reply(reply));
                return LoopEffect::FetchNow;
            }
            _ => {}
        }

        match &mut self.prompt {
            Some(prompt) if prompt.change == change && prompt.stage == Stage::Running && !begun => {
                prompt.stage = stage;
                prompt.notice = notice;
            }
            Some(prompt) if prompt.change == change && prompt.stage == Stage::Running => {
                // Switch to the Rebalance screen, which shows the drain's progress.
                self.prompt = None;
                self.show(Screen::Rebalance);
                self.notice = first.map(|(_, text)| text);
            }
            // The user has closed this prompt, so report the result in the footer.
            _ => self.notice = first.map(|(_, text)| format!("{}: {text}", change.name())),
        }

        // Refresh even after a failure, because the change may still have been applied.
        LoopEffect::FetchNow
    }

    fn refuse(&mut self, why: String) -> LoopEffect {
        self.notice = Some(why);
        LoopEffect::None
    }

    fn is_too_small_to_prompt(&self) -> bool {
        self.size.width < PROMPT_MIN_SIZE.width || self.size.height < PROMPT_MIN_SIZE.height
    }

    /// Returns the change that `action` requests in the current state, or the reason why it does not apply.
    fn wanted(&self, action: Action) -> Result<ClusterChange, String> {
        match action {
            Action::Drain => {
                let node = self.current_node()?;
                if node.share == Share::Drained && node.partitions == 0 && node.backups == 0 {
                    return Err(format!("{} is already drained", node.name));
                }
                Ok(ClusterChange::Drain { node: node.name.clone() })
            }
            Action::Failover => {
                let node = self.current_node()?;
                if node.partitions == 0 {
                    return Err(format!("{} owns no slots", node.name));
                }
                Ok(ClusterChange::Failover { node: node.name.clone() })
            }
            _ => {
                let Some(operations) = &self.operations else { return Err("operations not loaded yet".into()) };
                let Some(operation) = operations.in_progress() else { return Err("no operation in progress".into()) };
                let id = operation.id;
                match (operation.state, action) {
                    (OperationState::Cancelling, _) => Err(format!("operation {id} is already being cancelled")),
                    (_, Action::CancelOperation) => Ok(ClusterChange::Cancel { id }),
                    (OperationState::Paused, _) => Ok(ClusterChange::Resume { id }),
                    _ => Ok(ClusterChange::Pause { id }),
                }
            }
        }
    }

    /// Returns the node whose details are open, or else the selected node.
    fn current_node(&self) -> Result<&NodeStatus, String> {
        let selected =
            || self.selected(Pane::Nodes).and_then(|row| self.nodes().iter().find(|node| node.name == row.id));
        self.opened_node().or_else(selected).ok_or_else(|| "no node is selected".into())
    }

    /// Returns the preview of a change. It is empty for a drain, whose preview comes from the cluster's plan.
    fn preview(&self, change: &ClusterChange) -> Notice {
        let status = self.status.as_ref();
        let notice = match change {
            ClusterChange::Drain { .. } => None,
            ClusterChange::Delete { key } | ClusterChange::Expire { key, .. } => Some(change::key_notice(key)),
            ClusterChange::Disconnect { .. } => Some(vec![(Meaning::Plain, "the client may connect again".into())]),
            ClusterChange::Command { database, .. } => Some(vec![(
                Meaning::Plain,
                format!("this may change database {database} or the cluster {}", self.context),
            )]),
            ClusterChange::Limit { namespace, bytes } => {
                let namespace = self.namespaces.iter().find(|known| known.spec.name == *namespace);
                status.zip(namespace).map(|(status, namespace)| change::limit_notice(status, namespace, *bytes))
            }
            ClusterChange::Failover { node } => status.and_then(|status| {
                let node = status.nodes.iter().find(|known| known.name == *node)?;
                Some(change::failover_notice(status, node))
            }),
            ClusterChange::Pause { .. } | ClusterChange::Resume { .. } | ClusterChange::Cancel { .. } => {
                let operation = self.operations.as_ref().and_then(|operations| operations.in_progress());
                operation.map(|operation| change::steering_notice(change, operation))
            }
        };
        notice.unwrap_or_default()
    }

    /// Updates the list of operations from an API response, without waiting for the next poll.
    fn learn(&mut self, status: OperationStatus) {
        let Some(operations) = &mut self.operations else { return };
        match operations.all.iter_mut().find(|known| known.id == status.id) {
            Some(known) => *known = status,
            None => operations.all.insert(0, status),
        }
    }
}

fn failure(why: Vec<String>) -> Notice {
    let meaning = |index| if index == 0 { Meaning::Critical } else { Meaning::Plain };
    why.into_iter().enumerate().map(|(index, line)| (meaning(index), line)).collect()
}
