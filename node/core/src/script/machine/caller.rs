//! ACL checks for scripts. A script has the permissions of the user who runs it.

use super::{Argument, RunningScript, ScriptHost};
use dcache_commands::Command;
use dcache_protocol::resp::parse::Args;
use dcache_state::access::acl_log::DenialContext;
use dcache_state::access::permissions::Scope;
use dcache_state::access::{denied_text, sort_text};

impl ScriptHost {
    /// Returns the error message if the script's user may not run this command.
    pub(super) fn denial(&self, command: &'static Command, args: Args<'_>, running: &RunningScript) -> Option<String> {
        let request = running.job.request();
        let permissions = request.permissions.as_ref()?;
        let view = self.view();
        let scope = Scope::new(view.by_key(), running.state.context.database);
        let Err(denied) = permissions.check(command, args, scope) else {
            return permissions.refused_sort_option(command, args, scope).map(sort_text);
        };
        let client = self.node.clients().find(request.context.client);
        self.node.note_denied(denied, DenialContext::Script, permissions, command, args, client.as_deref());
        Some(format!("ERR ACL failure in script: {}", denied_text(denied, permissions, command)))
    }

    /// Returns whether the script's user may run `words`, or `None` if it is not a valid command.
    pub fn may_call(&self, words: &[Vec<u8>]) -> Option<bool> {
        let mut request = self.request.borrow_mut();
        let args = request.set(words.iter().map(|word| Some(Argument::Bytes(word)))).ok()?;
        let command = self.node.config.renames.find(args)?;
        let running = self.running.borrow();
        let Some(running) = running.as_ref() else { return Some(true) };
        let view = self.view();
        let scope = Scope::new(view.by_key(), running.state.context.database);
        let permissions = running.job.request().permissions.as_ref();
        Some(permissions.is_none_or(|permissions| permissions.check(command, args, scope).is_ok()))
    }
}
