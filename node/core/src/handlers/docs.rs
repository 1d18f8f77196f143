//! Handlers for `COMMAND` and `ACL CAT`, which expose the command table to clients. The reply formats match Redis 7.2
//! in RESP2 and RESP3.

use super::CommandContext;
use dcache_commands::{
    Arg, COMMANDS, Categories, Command, Find, KeySpec, Renames, actual_flags, key_indexes, lookup_subcommand,
};
use dcache_keyspace::glob::{self, Case};
use dcache_keyspace::{help, unknown_subcommand_or_arity};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;

/// Returns an arity error. This is the placeholder handler for commands that have subcommands, because their requests
/// always resolve to a subcommand's handler.
pub fn container(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    Err(WireError::WrongArity { command: dcache_keyspace::text(context.arg(0), 128).to_ascii_lowercase() })
}

/// Handles `COMMAND`, which describes every command and its subcommands.
pub fn command(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    all_infos(&context.node.config.renames, &mut context.reply);
    Ok(())
}

pub fn command_count(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.reply.integer(commands(&context.node.config.renames).count() as i64);
    Ok(())
}

pub fn command_info(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let renames = &context.node.config.renames;
    let names = context.args.from(2);
    let bytes_max = context.node.reply_bytes_max();
    let reply = &mut context.reply;
    if names.is_empty() {
        all_infos(renames, reply);
        return Ok(());
    }
    reply.array(names.len());
    for name in names.iter() {
        if reply.buffered() > bytes_max {
            return Err(WireError::ReplyTooLarge);
        }

        match named(renames, name) {
            Some(command) => info(reply, command),
            None => reply.null(),
        }
    }
    Ok(())
}

pub fn command_docs(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let renames = &context.node.config.renames;
    let names = context.args.from(2);
    let wanted: Vec<&Command> = if names.is_empty() {
        commands(renames).collect()
    } else {
        names.iter().filter_map(|name| named(renames, name)).collect()
    };

    context.reply.map(wanted.len());
    for command in wanted {
        if context.reply.buffered() > context.node.reply_bytes_max() {
            return Err(WireError::ReplyTooLarge);
        }

        docs(&mut context.reply, command);
    }
    Ok(())
}

pub fn command_getkeys(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let request = context.args.from(2);
    let command = command_with_keys(&context.node.config.renames, request)?;
    let indexes = key_indexes(command, request);

    context.reply.array(indexes.clone().count());
    for index in indexes {
        context.reply.bulk(&request[index]);
    }
    Ok(())
}

pub fn command_getkeysandflags(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let request = context.args.from(2);
    let command = command_with_keys(&context.node.config.renames, request)?;
    context.reply.array(key_indexes(command, request).count());
    for spec in command.keys {
        for index in spec.indexes(request) {
            context.reply.array(2);
            context.reply.bulk(&request[index]);
            set_of(&mut context.reply, actual_flags(command, spec, request));
        }
    }
    Ok(())
}

/// Resolves the request embedded in `COMMAND GETKEYS`. Returns an error if it is invalid or its command takes no keys.
fn command_with_keys(renames: &Renames, request: Args<'_>) -> Result<&'static Command, WireError> {
    let other = |text: &str| WireError::Other(format!("ERR {text}"));
    match renames.resolve(request) {
        Ok(command) if command.keys.is_empty() => Err(other("The command has no key arguments")),
        Ok(command) if !command.keys.iter().all(|spec| spec.are_all_there(request)) => {
            Err(other("Invalid arguments specified for command"))
        }
        Ok(command) => Ok(command),
        Err(WireError::WrongArity { .. }) => Err(other("Invalid number of arguments specified for command")),
        Err(_) => Err(other("Invalid command specified")),
    }
}

pub fn command_list(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let filter = context.args.from(2);
    let is = |index: usize, word: &str| filter.get(index).is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes()));
    let value = filter.get(2).unwrap_or_default();
    let enabled = context.node.config.renames.enabled();

    let names: Vec<&str> = match filter.len() {
        0 => enabled.map(|command| command.name).collect(),
        3 if is(0, "filterby") && is(1, "module") => Vec::new(),
        3 if is(0, "filterby") && is(1, "aclcat") => match Categories::named(value) {
            Some(category) => names_in(category, enabled),
            None => Vec::new(),
        },
        3 if is(0, "filterby") && is(1, "pattern") => {
            let is_match = |name: &&str| glob::matches(value, name.as_bytes(), Case::Insensitive);
            enabled.map(|command| command.name).filter(is_match).collect()
        }
        _ => return Err(WireError::Syntax),
    };

    context.reply.array(names.len());
    for name in &names {
        context.reply.bulk(name);
    }
    Ok(())
}

pub fn command_help(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    help::of(
        &mut context.reply,
        "COMMAND",
        &[
            ("(no subcommand)", "Describe all commands."),
            ("COUNT", "Return the number of commands."),
            ("LIST [FILTERBY <MODULE|ACLCAT|PATTERN> <value>]", "List the names of commands."),
            ("INFO [<command-name> ...]", "Describe the given commands, or all commands."),
            ("DOCS [<command-name> ...]", "Return documentation for the given commands, or for all commands."),
            ("GETKEYS <full-command>", "List the keys in a request."),
            ("GETKEYSANDFLAGS <full-command>", "List the keys in a request and how each is accessed."),
        ],
    );
    Ok(())
}

/// Handles `ACL CAT`, which lists the categories or the commands in one category.
pub fn acl_cat(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let names: Vec<&str> = match context.args.len() {
        2 => Categories::ALL.names().collect(),
        3 => {
            let name = context.arg(2);
            let category = Categories::named(name);
            let unknown = || WireError::Other(format!("ERR Unknown category '{}'", dcache_keyspace::text(name, 128)));
            names_in(category.ok_or_else(unknown)?, COMMANDS.iter())
        }
        _ => return Err(unknown_subcommand_or_arity("ACL", context.arg(1))),
    };

    context.reply.array(names.len());
    for name in &names {
        context.reply.bulk(name);
    }
    Ok(())
}

fn commands(renames: &Renames) -> impl Iterator<Item = &'static Command> {
    renames.enabled().filter(|command| command.container().is_none())
}

fn names_in(category: Categories, commands: impl Iterator<Item = &'static Command>) -> Vec<&'static str> {
    commands.filter(|command| command.categories().has(category)).map(|command| command.name).collect()
}

/// Looks up a command, or a subcommand written as `container|subcommand`, ignoring case.
fn named(renames: &Renames, name: &[u8]) -> Option<&'static Command> {
    match name.iter().position(|byte| *byte == b'|') {
        Some(bar) => lookup_subcommand(renames.lookup(&name[..bar])?, &name[bar + 1..]),
        None => renames.lookup(name),
    }
}

fn all_infos(renames: &Renames, reply: &mut Reply<'_>) {
    reply.array(commands(renames).count());
    for command in commands(renames) {
        info(reply, command);
    }
}

/// Writes the `COMMAND INFO` entry for one command.
fn info(reply: &mut Reply<'_>, command: &Command) {
    reply.array(10);
    reply.bulk(command.name);
    reply.integer(i64::from(command.arity));
    set_of(reply, command.flags.names());

    let (first, last, step) = command.legacy_keys();
    for number in [first, last, step] {
        reply.integer(number);
    }

    let categories = command.categories().names();
    reply.set(categories.clone().count());
    for name in categories {
        reply.simple(&format!("@{name}"));
    }

    reply.set(command.tips.len());
    for tip in command.tips {
        reply.bulk(tip);
    }

    reply.set(command.keys.len());
    for spec in command.keys {
        key_spec(reply, spec);
    }

    match command.subcommands() {
        [] => reply.set(0),
        rows => {
            reply.array(rows.len());
            for row in rows {
                info(reply, row);
            }
        }
    }
}

fn key_spec(reply: &mut Reply<'_>, spec: &KeySpec) {
    reply.map(3 + usize::from(spec.notes.is_some()));
    if let Some(notes) = spec.notes {
        reply.bulk("notes");
        reply.bulk(notes);
    }

    reply.bulk("flags");
    set_of(reply, spec.flags.iter().copied());

    let first = i64::from(spec.first);
    let last = i64::from(spec.last);
    let step = i64::from(spec.step);
    reply.bulk("begin_search");
    match spec.find {
        Find::Word(word) => search_word(reply, word, first),
        Find::Streams => search_word(reply, "STREAMS", first),
        Find::Parts => search_word(reply, "TAGSOF", first),
        Find::Range | Find::Count => search(reply, "index", &[("index", first)]),
    }

    reply.bulk("find_keys");
    match spec.find {
        Find::Count | Find::Parts => search(reply, "keynum", &[("keynumidx", 0), ("firstkey", 1), ("keystep", step)]),
        Find::Streams => search(reply, "range", &[("lastkey", last), ("keystep", step), ("limit", 2)]),
        Find::Range | Find::Word(_) => search(reply, "range", &[("lastkey", last), ("keystep", step), ("limit", 0)]),
    }
}

fn search_word(reply: &mut Reply<'_>, word: &str, first: i64) {
    reply.map(2);
    reply.bulk("type");
    reply.bulk("keyword");
    reply.bulk("spec");
    reply.map(2);
    reply.bulk("keyword");
    reply.bulk(word);
    reply.bulk("startfrom");
    reply.integer(first);
}

fn search(reply: &mut Reply<'_>, kind: &str, spec: &[(&str, i64)]) {
    reply.map(2);
    reply.bulk("type");
    reply.bulk(kind);
    reply.bulk("spec");
    reply.map(spec.len());
    for (name, value) in spec {
        reply.bulk(name);
        reply.integer(*value);
    }
}

fn set_of<'n>(reply: &mut Reply<'_>, names: impl IntoIterator<Item = impl AsRef<str> + 'n, IntoIter: Clone>) {
    let names = names.into_iter();
    reply.set(names.clone().count());
    for name in names {
        reply.simple(name.as_ref());
    }
}

/// Writes a command's name followed by its `COMMAND DOCS` entry.
fn docs(reply: &mut Reply<'_>, command: &Command) {
    let docs = &command.docs;
    let subcommands = command.subcommands();
    let fields = 4
        + 3 * usize::from(docs.deprecated.is_some())
        + usize::from(!docs.args.is_empty())
        + usize::from(!subcommands.is_empty());

    reply.bulk(command.name);
    reply.map(fields);

    let texts =
        [("summary", docs.summary), ("since", docs.since), ("group", docs.group), ("complexity", docs.complexity)];
    for (name, text) in texts {
        field(reply, name, text);
    }

    if let Some((since, instead)) = docs.deprecated {
        reply.bulk("doc_flags");
        set_of(reply, ["deprecated"]);
        field(reply, "deprecated_since", since);
        field(reply, "replaced_by", instead);
    }
    if !docs.args.is_empty() {
        args(reply, docs.args);
    }
    if !subcommands.is_empty() {
        reply.bulk("subcommands");
        reply.map(subcommands.len());
        for row in subcommands {
            self::docs(reply, row);
        }
    }
}

fn args(reply: &mut Reply<'_>, args: &[Arg]) {
    reply.bulk("arguments");
    reply.array(args.len());
    for arg in args {
        let flags = [(arg.optional, "optional"), (arg.multiple, "multiple"), (arg.repeats_token, "multiple_token")];
        let flags = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, name)| name);
        let is_leaf = arg.args.is_empty();
        let optional_fields =
            [arg.key_spec.is_some(), arg.token.is_some(), arg.since.is_some(), flags.clone().next().is_some()];

        reply.map(3 + optional_fields.into_iter().filter(|there| *there).count());
        field(reply, "name", arg.name);
        field(reply, "type", arg.kind);

        if is_leaf {
            field(reply, "display_text", arg.name);
        }
        if let Some(index) = arg.key_spec {
            reply.bulk("key_spec_index");
            reply.integer(i64::from(index));
        }
        if let Some(token) = arg.token {
            field(reply, "token", token);
        }
        if let Some(since) = arg.since {
            field(reply, "since", since);
        }
        if flags.clone().next().is_some() {
            reply.bulk("flags");
            set_of(reply, flags);
        }
        if !is_leaf {
            self::args(reply, arg.args);
        }
    }
}

fn field(reply: &mut Reply<'_>, name: &str, text: &str) {
    reply.bulk(name);
    reply.bulk(text);
}

#[cfg(test)]
mod tests;
