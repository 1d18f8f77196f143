//! Handlers for `ACL`, which manages the cluster-wide users and their rules.
//!
//! Read-only subcommands run here. `SETUSER`, `DELUSER` and `LOAD` are proposed to the metadata log by a script thread
//! (`script/change.rs`), and reply once all nodes have applied them. `ACL LOG` is local to each node. `ACL CAT` is in
//! [`super::docs`], because it describes the command table.

use super::CommandContext;
use crate::node::Node;
use dcache_cluster::metadata::Command as Change;
use dcache_cluster::metadata::users::{self, UserRoles, UserRules};
use dcache_commands::Renames;
use dcache_keyspace::number::parse_integer;
use dcache_keyspace::{help, unknown_subcommand_or_arity};
use dcache_protocol::control::UserRefusal;
use dcache_protocol::encoding::to_hex;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::{Args, Limits, Parser, Progress};
use dcache_protocol::resp::reply::Reply;
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::user::{
    DEFAULT_USER, RuleError, Selector, User, check_user_name, hash_rule, joined_rules, misfit,
};
use dcache_state::access::AclStore;
use dcache_state::access::acl_log::AclLogEntry;
use dcache_state::access::permissions::{Denied, Permissions, Scope, check_command};
use dcache_state::view::View;
use std::sync::Arc;

fn other(text: impl Into<String>) -> WireError {
    WireError::Other(text.into())
}

pub fn acl_whoami(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    match context.client.access.user() {
        Some(user) => context.reply.bulk(user.name.as_bytes()),
        None => context.reply.null(),
    }
    Ok(())
}

pub fn acl_users(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.reply.array(context.view.users.iter().count());
    for user in context.view.users.iter() {
        context.reply.bulk(user.name.as_bytes());
    }
    Ok(())
}

pub fn acl_list(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.reply.array(context.view.users.iter().count());
    for user in context.view.users.iter() {
        context.reply.bulk(format!("user {} {}", user.name, user.account.rules));
    }
    Ok(())
}

/// Looks up a user by name.
fn named<'v>(view: &'v View, name: &[u8]) -> Option<&'v Arc<Permissions>> {
    std::str::from_utf8(name).ok().and_then(|name| view.users.find(name))
}

/// Handles `ACL GETUSER name`.
pub fn acl_getuser(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let Some(user) = named(context.view, context.arg(2)) else {
        context.reply.null();
        return Ok(());
    };

    let rules = &user.account.rules;
    let reply = &mut context.reply;
    let (own, others) = rules.selectors.split_first().ok_or_else(|| other("ERR the user has no rules"))?;

    reply.map(6 + usize::from(!own.namespaces.is_empty()));
    reply.bulk("flags");
    reply.set(rules.flags().count());
    for flag in rules.flags() {
        reply.bulk(flag);
    }

    reply.bulk("passwords");
    reply.array(rules.passwords.len());
    for hash in &rules.passwords {
        reply.bulk(hash);
    }

    write_selector(reply, own);

    reply.bulk("selectors");
    reply.array(others.len());
    for selector in others {
        reply.map(3 + usize::from(!selector.namespaces.is_empty()));
        write_selector(reply, selector);
        write_namespaces(reply, selector);
    }

    write_namespaces(reply, own);
    Ok(())
}

/// Writes the `namespaces` field. Redis has no such field, so it is omitted when empty.
fn write_namespaces(reply: &mut Reply<'_>, selector: &Selector) {
    if !selector.namespaces.is_empty() {
        reply.bulk("namespaces");
        reply.bulk(selector.namespaces.join(","));
    }
}

fn write_selector(reply: &mut Reply<'_>, selector: &Selector) {
    let fields = [
        ("commands", selector.commands_text()),
        ("keys", selector.keys_text()),
        ("channels", selector.channels_text()),
    ];
    for (field, text) in fields {
        reply.bulk(field);
        reply.bulk(text);
    }
}

/// Builds the metadata change for an `ACL SETUSER` request. An error message does not include the `ERR ` prefix.
pub(crate) fn change_of_user(view: &View, args: Args<'_>) -> Result<Change, String> {
    let name = std::str::from_utf8(args.get(2).unwrap_or_default()).map_err(|_| "user name must be valid UTF-8")?;
    check_user_name(name)?;
    let text = |arg: &[u8]| match std::str::from_utf8(arg) {
        Err(_) if !arg.starts_with(b">") && !arg.starts_with(b"<") => {
            Err(misfit(&String::from_utf8_lossy(arg), RuleError::Syntax))
        }
        _ => Ok(String::from_utf8_lossy(arg).into_owned()),
    };
    let argv = args.iter().skip(3).map(text).collect::<Result<Vec<String>, String>>()?;
    let typed = joined_rules(&argv)?;
    let is_whole = |rule: &str| !rule.starts_with(['>', '<']);
    // Passwords may contain arbitrary bytes, so they are taken from the raw arguments. They never occur inside a
    // selector.
    let mut secrets = args.iter().skip(3).filter(|arg| matches!(arg.first(), Some(b'>' | b'<')));
    let mut rules = Vec::with_capacity(typed.len());
    let mut user = users::find(&view.metadata.users, name).map_or_else(User::default, |user| user.rules.clone());
    for rule in &typed {
        let failed = |why: RuleError| misfit(rule, why);
        let hashed = match is_whole(rule) {
            true => rule.clone().into_owned(),
            false => hash_rule(secrets.next().unwrap_or_default()).map_err(failed)?,
        };
        user.apply(&hashed, &check_command).map_err(failed)?;
        rules.push(hashed);
    }
    Ok(Change::SetUsers { rules: UserRules::from([(name.to_owned(), rules)]), roles: UserRoles::new() })
}

/// Builds the metadata change for an `ACL DELUSER` request. Also returns how many of the named users exist.
pub(crate) fn change_to_delete(view: &View, args: Args<'_>) -> Result<(usize, Change), String> {
    let names: Vec<String> = args.iter().skip(2).map(|name| String::from_utf8_lossy(name).into_owned()).collect();
    if names.iter().any(|name| name == DEFAULT_USER) {
        return Err("The 'default' user cannot be removed".into());
    }
    let count = view.users.iter().filter(|user| names.iter().any(|name| **name == *user.name)).count();
    Ok((count, Change::DeleteUsers { names }))
}

/// Builds the metadata change for `CONFIG SET requirepass`, which replaces the passwords of the `default` user. An
/// empty password means `nopass`.
pub(crate) fn change_of_password(password: &[u8]) -> Change {
    let rules = match password {
        b"" => vec!["nopass".into()],
        _ => vec!["resetpass".into(), format!("#{}", dcache_protocol::user::hash_password(password))],
    };
    Change::SetUsers { rules: UserRules::from([(DEFAULT_USER.to_owned(), rules)]), roles: UserRoles::new() }
}

/// Rejects `ACL SETUSER`, `DELUSER`, `LOAD` and `SAVE` inside an atomic transaction. Otherwise the session passes them
/// to a script thread without calling this handler.
pub fn acl_change(_: &mut CommandContext<'_>) -> Result<(), WireError> {
    Err(other("ERR users cannot be changed inside an atomic transaction"))
}

/// Builds the metadata change for `ACL LOAD`.
pub(crate) fn change_from_file(node: &Node, store: Option<&dyn AclStore>) -> Result<Change, String> {
    let store = store
        .ok_or("This Redis instance is not configured to use an ACL file. Set aclfile, or run dcache user import")?;

    let metadata = node.view().metadata.clone();
    store.load(&metadata.users)
}

/// Handles `ACL SAVE`. It also succeeds without an ACL file, because the users are stored in the metadata.
pub(crate) fn save_to_file(node: &Node, store: Option<&dyn AclStore>) -> Result<(), String> {
    let Some(store) = store else { return Ok(()) };

    let metadata = node.view().metadata.clone();
    store.save(&metadata.users)
}

/// Handles `ACL DRYRUN user command [argument ...]`.
pub fn acl_dryrun(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let shown = |arg: &[u8]| dcache_keyspace::text(arg, 128);
    let name = context.arg(2);
    let user = named(context.view, name).ok_or_else(|| other(format!("ERR User '{}' not found", shown(name))))?;
    let request = context.args.from(3);
    match dry_run(&context.node.config.renames, user, request, Scope::new(context.view.by_key(), context.database)) {
        Err(DryRun::NoCommand) => {
            return Err(other(format!("ERR Command '{}' not found", shown(context.arg(3)))));
        }
        Err(DryRun::Wrong(error)) => return Err(error),
        Err(DryRun::Denied(text)) => context.reply.bulk(text),
        Ok(()) => context.reply.ok(),
    }
    Ok(())
}

/// The reason that a request failed a dry run.
pub(crate) enum DryRun {
    NoCommand,
    Wrong(WireError),
    Denied(String),
}

/// Checks whether `user` may run `request`, without running it.
pub(crate) fn dry_run(
    renames: &Renames,
    user: &Permissions,
    request: Args<'_>,
    scope: Scope<'_>,
) -> Result<(), DryRun> {
    let command = renames.resolve(request).map_err(|error| match error {
        WireError::WrongArity { .. } => DryRun::Wrong(error),
        _ => DryRun::NoCommand,
    })?;
    let Err(denied) = user.check(command, request, scope) else { return Ok(()) };

    let name = &user.name;
    let row = command.name;
    let at = |place: usize| dcache_keyspace::text(request.get(place).unwrap_or_default(), 1024);
    Err(DryRun::Denied(match denied {
        Denied::Command => format!("User {name} has no permissions to run the '{row}' command"),
        Denied::Key(place) => format!("User {name} has no permissions to access the '{}' key", at(place)),
        Denied::Channel(place) => format!("User {name} has no permissions to access the '{}' channel", at(place)),
    }))
}

impl Node {
    /// Returns the reason that `user` may not run `request`, or `None` if it is allowed. Returns an error if the user
    /// is unknown or the request is invalid.
    pub fn why_denied(&self, user: &str, request: &[&[u8]]) -> Result<Option<String>, String> {
        let view = self.view();
        let user = view.users.find(user).ok_or("no such user")?;
        let mut bytes = Vec::new();
        encode_request(request, &mut bytes);
        let mut parser = Parser::new(Limits::default());
        let Ok(Progress::Request { .. }) = parser.parse(&bytes) else {
            return Err("the command is empty or too long".into());
        };
        match dry_run(&self.config.renames, user, parser.args(&bytes), Scope::new(view.by_key(), 0)) {
            Ok(()) => Ok(None),
            Err(DryRun::Denied(why)) => Ok(Some(why)),
            Err(DryRun::NoCommand) => Err(format!("unknown command {:?}", dcache_keyspace::text(request[0], 128))),
            Err(DryRun::Wrong(error)) => Err(error.to_string().trim_start_matches("ERR ").into()),
        }
    }

    /// Returns this node's ACL log entries, newest first.
    pub fn user_refusals(&self) -> Vec<UserRefusal> {
        let node = self.view().my_node().map(|node| node.name.clone()).unwrap_or_default();
        let describe = |entry: AclLogEntry| UserRefusal {
            node: node.clone(),
            at_unix_ms: entry.updated_ms,
            count: entry.count,
            user: entry.user,
            reason: entry.reason.name().into(),
            context: entry.within.name().into(),
            object: String::from_utf8_lossy(&entry.object).into_owned(),
            client: entry.client,
        };
        self.acl_log.entries(usize::MAX).into_iter().map(describe).collect()
    }
}

/// Default size of a password generated by `ACL GENPASS`, in bits.
const PASSWORD_BITS: usize = 256;
const PASSWORD_BITS_MAX: usize = 4096;

/// Handles `ACL GENPASS [bits]`, which returns a random password in hexadecimal. It uses the secure random source,
/// because the node's general-purpose generator is seeded and predictable.
pub fn acl_genpass(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let bits = match context.args.get(2) {
        None => Some(PASSWORD_BITS),
        Some(_) if context.args.len() > 3 => {
            return Err(unknown_subcommand_or_arity("ACL", context.arg(1)));
        }
        Some(arg) => parse_integer(arg).and_then(|bits| usize::try_from(bits).ok()),
    };
    let bits = bits.filter(|bits| (1..=PASSWORD_BITS_MAX).contains(bits)).ok_or_else(|| {
        let text =
            "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096";
        other(text)
    })?;
    let mut bytes = vec![0; bits.div_ceil(8)];
    (context.node.config().fill_secret)(&mut bytes);
    let digits = to_hex(&bytes);
    context.reply.bulk(&digits[..bits.div_ceil(4)]);
    Ok(())
}

/// Number of entries that `ACL LOG` returns by default.
const ENTRIES: usize = 10;

/// Handles `ACL LOG [count|RESET]`.
pub fn acl_log(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let log = &context.node.acl_log;
    let most = match context.args.get(2) {
        _ if context.args.len() > 3 => return Err(unknown_subcommand_or_arity("ACL", context.arg(1))),
        None => ENTRIES,
        Some(arg) if arg.eq_ignore_ascii_case(b"reset") => {
            log.clear();
            context.reply.ok();
            return Ok(());
        }
        Some(arg) => usize::try_from(parse_integer(arg).ok_or(WireError::NotInteger)?).unwrap_or(0),
    };

    let entries = log.entries(most);
    let now_ms = context.node.wall_ms();
    context.reply.array(entries.len());
    for entry in &entries {
        write_log_entry(&mut context.reply, entry, now_ms);
    }
    Ok(())
}

fn write_log_entry(reply: &mut Reply<'_>, entry: &AclLogEntry, now_ms: u64) {
    let integer = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    reply.map(10);
    reply.bulk("count");
    reply.integer(integer(entry.count));
    reply.bulk("reason");
    reply.bulk(entry.reason.name());
    reply.bulk("context");
    reply.bulk(entry.within.name());
    reply.bulk("object");
    reply.bulk(&entry.object);
    reply.bulk("username");
    reply.bulk(&entry.user);
    reply.bulk("age-seconds");
    reply.double(now_ms.saturating_sub(entry.updated_ms) as f64 / 1000.0);
    reply.bulk("client-info");
    reply.bulk(&entry.client);
    for (field, number) in
        [("entry-id", entry.id), ("timestamp-created", entry.created_ms), ("timestamp-last-updated", entry.updated_ms)]
    {
        reply.bulk(field);
        reply.integer(integer(number));
    }
}

/// Authenticates the client as `name`. Called by `AUTH` and `HELLO`.
pub(super) fn log_in(context: &mut CommandContext<'_>, name: &[u8], password: &[u8]) -> Result<(), WireError> {
    let command = context.arg(0);
    match context.client.authenticate(context.node, context.view, command, name, password) {
        true => Ok(()),
        false => Err(other("WRONGPASS invalid username-password pair or user is disabled.")),
    }
}

pub fn acl_help(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    help::of(
        &mut context.reply,
        "ACL",
        &[
            ("CAT [<category>]", "List the categories, or the commands in <category>."),
            ("DELUSER <username> [<username> ...]", "Delete users on all nodes."),
            ("DRYRUN <username> <command> [<arg> ...]", "Check whether a user is allowed to run a command."),
            ("GENPASS [<bits>]", "Generate a secure password of <bits> bits (default: 256)."),
            ("GETUSER <username>", "Describe a user."),
            ("LIST", "List the users and their rules."),
            ("LOAD", "Replace the users with those in the ACL file."),
            ("LOG [<count>|RESET]", "List the denied commands and failed logins on this node, or clear the list."),
            ("SAVE", "Write the users to the ACL file, if there is one."),
            ("SETUSER <username> <attribute> [<attribute> ...]", "Create a user or change its rules on all nodes."),
            ("USERS", "List the user names."),
            ("WHOAMI", "Return the name of this connection's user."),
        ],
    );
    Ok(())
}

#[cfg(test)]
mod tests;
