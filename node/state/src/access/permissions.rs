//! User permissions: the committed ACL rules ([`dcache_protocol::user`]), compiled so that a session can check them
//! quickly.
//!
//! ```text
//! selector:  one bit per command table row · read and write key patterns · namespaces · channel patterns
//! request:   allowed if a single selector allows its command, all its keys and all its channels
//! ```
//!
//! A database-wide request passes the namespace check, but then reports on or flushes only the namespaces that its user
//! may access ([`Permissions::namespaces_for`]). Commands whose output cannot be filtered, such as `SYNC` and
//! `MONITOR`, are denied instead.
//!
//! [`UserPermissions`] is part of the view and is rebuilt only when the users change. A request is checked once, on the
//! node that the client is connected to (`session/access.rs`). Scripts check each command that they call.

use dcache_cluster::metadata::Metadata;
use dcache_cluster::metadata::users::{self, Account, DEFAULT_NUMBER};
use dcache_commands::{COMMANDS, Categories, Command, Flags, InternalFlags, Routing, differences, find, lookup};
use dcache_keyspace::KeyRestrictions;
use dcache_keyspace::glob::{self, Case};
use dcache_keyspace::namespaces::Namespaces;
use dcache_keyspace::number::parse_integer;
use dcache_protocol::Epoch;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::user::{DEFAULT_USER, KeyPattern, RuleError, Selector, User};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// All users and their permissions. Always includes `default`.
#[derive(Debug)]
pub struct UserPermissions {
    by_name: BTreeMap<Arc<str>, Arc<Permissions>>,
    /// `false` while this node is a cluster member that has not yet received the committed metadata.
    are_known: bool,
}

/// The compiled permissions of one user.
#[derive(Debug)]
pub struct Permissions {
    /// The user name.
    pub name: Arc<str>,
    /// The account from which the permissions were compiled.
    pub account: Arc<Account>,
    selectors: Box<[Allowed]>,
    /// `true` if the user may do everything, so no checks are needed.
    pub are_unlimited: bool,
    /// `true` if any selector is restricted to namespaces, which may limit database-wide requests.
    pub have_namespaces: bool,
}

/// The context needed to map a request's keys to namespaces.
#[derive(Clone, Copy)]
pub struct Scope<'a> {
    /// The current namespace table.
    pub namespaces: &'a Namespaces,
    /// The request's database.
    pub database: u16,
}

/// An ACL selector in compiled form. Its allowed commands are a bitmap with one bit per command table entry.
#[derive(Debug)]
struct Allowed {
    commands: Box<[u64]>,
    /// Commands that are allowed only with a specific first argument, as pairs of command id and argument.
    first_arguments: Vec<(u16, Box<str>)>,
    keys: Box<[Keys]>,
    rules: Selector,
}

/// A key pattern of a selector, and the access that it grants.
#[derive(Debug)]
struct Keys {
    may_read: bool,
    may_write: bool,
    pattern: Box<[u8]>,
    /// Length of the pattern's literal prefix, which is enough to decide most keys.
    plain: usize,
}

/// The key patterns that suffice to authorize a command whose only key is its first argument.
#[derive(Clone, Copy)]
pub struct KeyRules<'a>(Option<&'a Allowed>);

impl KeyRules<'_> {
    /// Returns `true` if access to `key` is definitely allowed. Otherwise the caller must use [`Permissions::check`].
    #[inline]
    pub fn surely_allow(self, key: &[u8]) -> bool {
        let allows = |keys: &Keys| keys.may_read && keys.may_write && keys.have(key);
        self.0.is_some_and(|allowed| allowed.rules.has_all_keys || allowed.keys.iter().any(allows))
    }
}

/// The reason why a request is denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Denied {
    /// The user may not run the command.
    Command,
    /// The user lacks the required access to the key at this argument index.
    Key(usize),
    /// The user may not access the channel at this argument index.
    Channel(usize),
}

impl<'a> Scope<'a> {
    /// Creates the scope of a request in `database`.
    pub fn new(namespaces: &'a Namespaces, database: u16) -> Scope<'a> {
        Scope { namespaces, database }
    }
}

impl UserPermissions {
    /// Compiles the users in `metadata`, reusing the permissions in `before` for users that have not changed.
    pub(crate) fn new(metadata: &Metadata, before: Option<&UserPermissions>) -> UserPermissions {
        let permissions = users::all(&metadata.users).map(|(name, account)| {
            let known = before.and_then(|before| before.find(name)).filter(|known| known.account == account);
            let permissions = known.cloned().unwrap_or_else(|| Arc::new(Permissions::new(name, account)));
            (Arc::clone(&permissions.name), permissions)
        });
        UserPermissions { by_name: permissions.collect(), are_known: metadata.epoch > Epoch(0) }
    }

    /// Returns `true` if this user table, which was built from the metadata `before`, is also valid for `metadata`, so
    /// that it need not be rebuilt.
    pub(crate) fn are_of(&self, metadata: &Metadata, before: &Metadata) -> bool {
        self.are_known == (metadata.epoch > Epoch(0)) && metadata.users == before.users
    }

    /// Returns `false` until this node has received the cluster's users.
    pub fn are_known(&self) -> bool {
        self.are_known
    }

    /// Looks up a user by name.
    pub fn find(&self, name: &str) -> Option<&Arc<Permissions>> {
        self.by_name.get(name)
    }

    /// Iterates over the users in name order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Permissions>> {
        self.by_name.values()
    }

    /// Looks up a user by number. Returns `None` if the user has been deleted.
    pub fn numbered(&self, number: u64) -> Option<&Arc<Permissions>> {
        if number == DEFAULT_NUMBER {
            return self.find(DEFAULT_USER);
        }
        self.iter().find(|permissions| permissions.account.number == number)
    }

    /// Returns the permissions that apply to scripts run for user `number`, or `None` (unrestricted) if `number` is 0.
    /// A deleted user has no permissions.
    pub fn of_scripts(&self, number: u64) -> Option<Arc<Permissions>> {
        if number == 0 {
            return None;
        }
        let no_permissions = || Arc::new(Permissions::new("", Arc::new(Account::new(number, User::default()))));
        Some(self.numbered(number).cloned().unwrap_or_else(no_permissions))
    }

    /// Returns the user for unauthenticated clients, or `None` if clients must authenticate.
    pub fn without_login(&self) -> Option<&Arc<Permissions>> {
        self.find(DEFAULT_USER).filter(|default| default.account.rules.is_open && default.account.rules.is_on)
    }

    /// Returns `true` if clients need no password. Protected mode then rejects remote clients.
    pub fn have_no_password(&self) -> bool {
        self.without_login().is_some()
    }
}

impl Permissions {
    fn new(name: &str, account: Arc<Account>) -> Permissions {
        let selectors: Box<[Allowed]> = account.rules.selectors.iter().map(Allowed::new).collect();
        let are_unlimited = selectors.iter().any(Allowed::is_everything);
        let have_namespaces = account.rules.selectors.iter().any(|rules| !rules.namespaces.is_empty());
        Permissions { name: name.into(), account, selectors, are_unlimited, have_namespaces }
    }

    /// Returns the permissions that apply until the node knows the cluster's users. They exclude admin commands and
    /// commands that change the metadata.
    pub(crate) fn while_unknown() -> Permissions {
        let all = User::default_user();
        let mut permissions = Permissions::new(DEFAULT_USER, Arc::new(Account::new(DEFAULT_NUMBER, all)));
        for command in &COMMANDS {
            if command.flags.has(Flags::ADMIN) || command.routing == Routing::Proposed {
                for allowed in &mut permissions.selectors {
                    allowed.set(command, false);
                }
            }
        }

        Permissions { are_unlimited: false, ..permissions }
    }

    /// Checks whether a request may run. Its arity must already have been checked. If every selector denies the
    /// request, returns the reason from the selector that allowed the most of it.
    pub fn check(&self, command: &'static Command, args: Args<'_>, scope: Scope<'_>) -> Result<(), Denied> {
        if self.are_unlimited {
            return Ok(());
        }
        let mut reason = Denied::Command;
        for allowed in &self.selectors {
            match allowed.check(command, args, scope) {
                Ok(()) => return Ok(()),
                Err(denied) => reason = reason.max(denied),
            }
        }
        Err(reason)
    }

    /// Returns the key patterns that authorize `command`, whose only key is its first argument. Consecutive requests
    /// for that command then only need their key checked against these patterns.
    pub fn key_rules(&self, command: &Command) -> KeyRules<'_> {
        let decides = |allowed: &&Allowed| allowed.has_command(command) && allowed.rules.namespaces.is_empty();
        KeyRules(self.selectors.iter().find(decides).filter(|_| !command.flags.has(Flags::PUBSUB)))
    }

    /// Returns the namespaces that a database-wide request may report on or flush, or `None` for all namespaces.
    pub fn namespaces_for(&self, command: &Command, args: Args<'_>) -> Option<Vec<&str>> {
        let allowing = || self.selectors.iter().filter(|allowed| allowed.allows(command, args));
        let has_all = self.are_unlimited || allowing().any(|allowed| allowed.rules.namespaces.is_empty());
        let names = allowing().flat_map(|allowed| &allowed.rules.namespaces).map(String::as_str);
        (!has_all).then(|| names.collect())
    }

    /// Returns `true` if the user may learn the key names of `namespace`. As in Redis, key patterns do not hide names.
    pub fn sees_namespace(&self, namespace: &str) -> bool {
        self.account.rules.selectors.iter().any(|rules| match rules.namespaces.is_empty() {
            true => rules.has_all_keys || !rules.keys.is_empty(),
            false => rules.namespaces.iter().any(|name| name == namespace),
        })
    }

    /// Returns the name of the `SORT` option (`BY` or `GET`) that must be denied, if any. These options read keys by
    /// pattern, so they require read access to all keys.
    pub fn refused_sort_option(
        &self,
        command: &'static Command,
        args: Args<'_>,
        scope: Scope<'_>,
    ) -> Option<&'static str> {
        if self.are_unlimited || !command.internal_flags.has(InternalFlags::BY_PATTERN) {
            return None;
        }
        let reads_all = |allowed: &Allowed| allowed.reads_all_keys() && allowed.check(command, args, scope).is_ok();
        let option = first_sort_pattern(args)?;
        (!self.selectors.iter().any(reads_all)).then_some(option)
    }

    /// Returns `true` if the user may subscribe to the channel or channel pattern `name`.
    pub fn allow_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        self.are_unlimited || self.selectors.iter().any(|allowed| allowed.has_channel(name, is_pattern))
    }
}

impl KeyRestrictions for Permissions {
    fn namespaces(&self, args: Args<'_>) -> Option<Vec<&str>> {
        match find(args) {
            Some(command) => self.namespaces_for(command, args),
            None => Some(Vec::new()),
        }
    }
}

impl Allowed {
    fn new(rules: &Selector) -> Allowed {
        let all = if rules.allows_others { u64::MAX } else { 0 };
        let commands = vec![all; COMMANDS.len().div_ceil(64)].into();
        let keys = rules.keys.iter().map(Keys::new).collect();
        let mut allowed = Allowed { commands, first_arguments: Vec::new(), keys, rules: rules.clone() };
        for rule in &rules.commands {
            allowed.follow(rule.allows, &rule.name);
        }
        allowed
    }

    /// Applies a command rule. Rules that name an unknown command or category are ignored, because a newer node may
    /// have accepted them.
    fn follow(&mut self, allows: bool, name: &str) {
        if let Some(category) = name.strip_prefix('@') {
            let Some(category) = Categories::named(category.as_bytes()) else { return };
            for row in &COMMANDS {
                if row.categories().has(category) {
                    self.set(row, allows);
                }
            }
            return;
        }

        match COMMANDS.iter().find(|row| row.name == name) {
            Some(command) => {
                self.set(command, allows);
                for row in command.subcommands() {
                    self.set(row, allows);
                }
            }
            None => {
                let Some((command, argument)) = name.split_once('|') else { return };
                let row = lookup(command.as_bytes()).filter(|row| allows && !row.is_container);
                self.first_arguments.extend(row.map(|row| (row.id, argument.into())));
            }
        }
    }

    fn set(&mut self, command: &Command, allows: bool) {
        let word = usize::from(command.id) / 64;
        let bit = 1 << (command.id % 64);

        match allows {
            true => self.commands[word] |= bit,
            false => self.commands[word] &= !bit,
        }

        self.first_arguments.retain(|(id, _)| *id != command.id);
    }

    fn is_everything(&self) -> bool {
        let rules = &self.rules;
        rules.has_all_keys
            && rules.namespaces.is_empty()
            && rules.has_all_channels
            && self.commands.iter().all(|word| *word == u64::MAX)
    }

    fn reads_all_keys(&self) -> bool {
        let are_all = || self.rules.keys.iter().any(|key| key.may_read && key.pattern == "*");
        self.rules.namespaces.is_empty() && (self.rules.has_all_keys || are_all())
    }

    fn has_command(&self, command: &Command) -> bool {
        self.commands[usize::from(command.id) / 64] & 1 << (command.id % 64) != 0
    }

    fn allows(&self, command: &Command, args: Args<'_>) -> bool {
        self.has_command(command) || command.flags.has(Flags::NO_AUTH) || self.allows_argument(command, args)
    }

    fn check(&self, command: &'static Command, args: Args<'_>, scope: Scope<'_>) -> Result<(), Denied> {
        if !self.allows(command, args) {
            return Err(Denied::Command);
        }
        if command.internal_flags.has(InternalFlags::INVALIDATES)
            && !(self.rules.has_all_keys && self.rules.namespaces.is_empty())
        {
            return self.check_invalidated(args, scope);
        }
        if !self.rules.has_all_keys {
            self.check_keys(command, args)?;
        }
        if !self.rules.namespaces.is_empty() {
            self.check_namespaces(command, args, scope)?;
        }
        if !self.rules.has_all_channels && command.flags.has(Flags::PUBSUB) {
            let (mut places, is_pattern) = channels_of(command, args);
            let denied = places.find(|place| !self.has_channel(args.get(*place).unwrap_or_default(), is_pattern));
            return denied.map_or(Ok(()), |place| Err(Denied::Channel(place)));
        }
        Ok(())
    }

    fn allows_argument(&self, command: &Command, args: Args<'_>) -> bool {
        let argument = args.get(1).unwrap_or_default();
        let is_it =
            |(id, allowed): &(u16, Box<str>)| *id == command.id && argument.eq_ignore_ascii_case(allowed.as_bytes());
        self.first_arguments.iter().any(is_it)
    }

    fn check_namespaces(&self, command: &'static Command, args: Args<'_>, scope: Scope<'_>) -> Result<(), Denied> {
        if command.internal_flags.has(InternalFlags::REVEALS_ALL_KEYS) {
            return Err(Denied::Command);
        }
        let namespaces = scope.namespaces;
        let other = other_database(command, args);
        let is_denied = |place: &usize| {
            let key = args.get(*place).unwrap_or_default();
            let mut databases = [Some(scope.database), other].into_iter().flatten();
            databases
                .any(|database| !self.rules.namespaces.contains(&namespaces.spec(namespaces.of(database, key)).name))
        };
        places_of_keys(command, args).find(is_denied).map_or(Ok(()), |place| Err(Denied::Key(place)))
    }

    /// Checks an invalidation request from a user without access to all keys. Any key can carry a tag, so such a user
    /// may invalidate only individual keys, and prefixes that lie entirely within one of the user's patterns.
    #[cold]
    fn check_invalidated(&self, args: Args<'_>, scope: Scope<'_>) -> Result<(), Denied> {
        let is_at = |at: usize, name: &str| args.get(at).is_some_and(|kind| kind.eq_ignore_ascii_case(name.as_bytes()));
        let at = 1 + usize::from(is_at(1, "soft"));
        let is = |name: &str| is_at(at, name);
        let is_key = is("key");
        let is_prefix = is("prefix") && self.rules.namespaces.is_empty();

        let is_allowed = |name: &[u8]| {
            let namespaces = scope.namespaces;
            let namespace = || &namespaces.spec(namespaces.of(scope.database, name)).name;
            let is_within = |keys: &Keys| match is_prefix {
                true => keys.pattern[keys.plain..] == *b"*" && name.starts_with(&keys.pattern[..keys.plain]),
                false => keys.have(name),
            };
            (self.rules.has_all_keys || self.keys.iter().any(|keys| keys.may_write && is_within(keys)))
                && (self.rules.namespaces.is_empty() || self.rules.namespaces.contains(namespace()))
        };

        let is_denied = |place: &usize| !(is_key || is_prefix) || !is_allowed(args.get(*place).unwrap_or_default());
        (at + 1..args.len()).find(is_denied).map_or(Ok(()), |place| Err(Denied::Key(place)))
    }

    fn check_keys(&self, command: &'static Command, args: Args<'_>) -> Result<(), Denied> {
        for (spec, uses) in command.key_uses(args).filter(|(_, uses)| !uses.is_no_key()) {
            let may = |keys: &Keys| (keys.may_read || !uses.reads()) && (keys.may_write || !uses.writes());
            for place in spec.indexes(args) {
                let key = args.get(place).unwrap_or_default();
                if !self.keys.iter().any(|keys| may(keys) && keys.have(key)) {
                    return Err(Denied::Key(place));
                }
            }
        }
        // `WATCH` needs read or write access, and `MIGRATE` needs both.
        let may = |keys: &Keys| command.name == "watch" || keys.may_read && keys.may_write;
        let has = |key: &[u8]| self.keys.iter().any(|keys| may(keys) && keys.have(key));
        let is_denied = |place: &usize| !has(args.get(*place).unwrap_or_default());
        unlisted_keys(command, args).find(is_denied).map_or(Ok(()), |place| Err(Denied::Key(place)))
    }

    /// Returns `true` if the selector allows a channel or channel pattern. A pattern must equal a rule exactly; the
    /// channels that it covers are not considered.
    fn has_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        self.rules.has_all_channels
            || self.rules.channels.iter().any(|known| match is_pattern {
                true => known.as_bytes() == name,
                false => glob::matches(known.as_bytes(), name, Case::Sensitive),
            })
    }
}

impl Keys {
    fn new(rule: &KeyPattern) -> Keys {
        let pattern = rule.pattern.as_bytes();
        let plain = pattern.iter().position(|byte| b"*?[\\".contains(byte)).unwrap_or(pattern.len());
        Keys { may_read: rule.may_read, may_write: rule.may_write, pattern: pattern.into(), plain }
    }

    #[inline]
    fn have(&self, key: &[u8]) -> bool {
        let (plain, rest) = self.pattern.split_at(self.plain);
        // Most mismatches differ in the first byte, so testing it first avoids a full comparison.
        plain.first().is_none_or(|first| key.first() == Some(first))
            && key.strip_prefix(plain).is_some_and(|tail| rest == b"*" || glob::matches(rest, tail, Case::Sensitive))
    }
}

/// Returns the argument indexes of a request's keys.
fn places_of_keys(command: &'static Command, args: Args<'_>) -> impl Iterator<Item = usize> {
    let specs = command.key_uses(args).filter(|(_, uses)| !uses.is_no_key());
    specs.flat_map(move |(spec, _)| spec.indexes(args)).chain(unlisted_keys(command, args))
}

/// Returns the destination database of `MOVE` or `COPY`.
fn other_database(command: &Command, args: Args<'_>) -> Option<u16> {
    let place = match command.name {
        "move" => 2,
        "copy" => {
            1 + (3..args.len()).rfind(|place| args.get(*place).is_some_and(|word| word.eq_ignore_ascii_case(b"db")))?
        }
        _ => return None,
    };
    u16::try_from(parse_integer(args.get(place)?)?).ok()
}

/// Returns the indexes of keys that the command table does not list, because `WATCH` runs on the client's node and
/// `MIGRATE` never runs.
fn unlisted_keys(command: &Command, args: Args<'_>) -> Range<usize> {
    match command.name {
        "watch" => 1..args.len(),
        "migrate" => keys_of_migrate(args),
        _ => 0..0,
    }
}

/// Returns the key indexes of `MIGRATE host port key|"" db timeout [COPY] [REPLACE] [AUTH password] [AUTH2 user
/// password] [KEYS key ...]`.
fn keys_of_migrate(args: Args<'_>) -> Range<usize> {
    if args.get(3).is_some_and(|key| !key.is_empty()) {
        return 3..4;
    }
    let mut at = 6;
    while let Some(option) = args.get(at) {
        let is = |name: &str| option.eq_ignore_ascii_case(name.as_bytes());
        at += match () {
            () if is("keys") => return at + 1..args.len(),
            () if is("auth2") => 3,
            () if is("auth") => 2,
            () => 1,
        };
    }
    0..0
}

/// Returns the argument indexes of the channels that a request publishes or subscribes to, and whether they are
/// patterns.
fn channels_of(command: &Command, args: Args<'_>) -> (Range<usize>, bool) {
    match command.name {
        "publish" | "spublish" => (1..2, false),
        "subscribe" | "ssubscribe" => (1..args.len(), false),
        "psubscribe" => (1..args.len(), true),
        _ => (0..0, false),
    }
}

/// Returns the first `SORT` option that reads keys by pattern.
fn first_sort_pattern(args: Args<'_>) -> Option<&'static str> {
    let mut at = 2;
    while let Some(word) = args.get(at) {
        let is = |option: &str| word.eq_ignore_ascii_case(option.as_bytes());
        let value = args.get(at + 1).unwrap_or_default();
        match () {
            _ if is("by") && value.contains(&b'*') => return Some("BY"),
            _ if is("get") => return Some("GET"),
            _ if is("by") || is("store") => at += 2,
            _ if is("limit") => at += 3,
            _ => at += 1,
        }
    }
    None
}

/// Validates the name in a command rule: a command, a subcommand, a category, or a command with a first argument. Redis
/// commands that dcache does not implement are accepted, so that users can be imported from Redis.
pub fn check_command(allows: bool, name: &str) -> Result<(), RuleError> {
    let is_known = |name: &str| COMMANDS.iter().any(|row| row.name == name) || differences::why_absent(name).is_some();
    if let Some(category) = name.strip_prefix('@') {
        return Categories::named(category.as_bytes()).map(drop).ok_or(RuleError::UnknownCommand);
    }
    let Some((command, argument)) = name.rsplit_once('|').filter(|_| allows && !is_known(name)) else {
        return if is_known(name) { Ok(()) } else { Err(RuleError::UnknownCommand) };
    };
    match lookup(command.as_bytes()) {
        None if is_known(command) => Err(RuleError::ArgumentOfSubcommand),
        None => Err(RuleError::UnknownCommand),
        Some(_) if argument.is_empty() => Err(RuleError::Syntax),
        // Redis treats the word after `DEBUG` as an argument rather than a subcommand, so any word is valid.
        Some(row) if row.is_container && row.name != "debug" => Err(RuleError::UnknownCommand),
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_commands::resolve;
    use dcache_engine::NamespaceId;
    use dcache_protocol::resp::parse::{self, Parser, Progress};
    use dcache_protocol::{Match, NamespaceSpec};

    fn permissions(rules: &str) -> Permissions {
        let rules = User::try_from(rules.to_string()).expect("rules");
        Permissions::new("u", Arc::new(Account::new(7, rules)))
    }

    fn check_line(permissions: &Permissions, line: &str) -> Result<(), Denied> {
        let input = format!("{line}\r\n");
        let mut parser = Parser::new(parse::Limits::default());
        assert!(matches!(parser.parse(input.as_bytes()), Ok(Progress::Request { .. })));
        let args = parser.args(input.as_bytes());
        let namespaces = namespaces();
        permissions.check(resolve(args).expect("a request"), args, Scope { namespaces: &namespaces, database: 0 })
    }

    /// Returns two namespaces: `carts` for keys with the prefix `c:`, and `seven` for database 7.
    fn namespaces() -> Namespaces {
        let spec = |name: &str, matches| NamespaceSpec {
            name: name.into(),
            matches: Some(matches),
            ..NamespaceSpec::default_namespace()
        };
        let specs = [spec("carts", Match::Prefix("c:".into())), spec("seven", Match::Database(7))];
        let ids = [("carts", NamespaceId(1)), ("seven", NamespaceId(2))].map(|(name, id)| (name.to_owned(), id));
        Namespaces::new(&specs.map(|spec| (spec.name.clone(), spec)).into(), &ids.into())
    }

    #[test]
    fn last_matching_command_rule_wins() {
        for (rules, allowed, denied) in [
            ("~* +@all -client +client|id", "CLIENT ID", "CLIENT LIST"),
            ("~* +@all -config|set", "CONFIG GET x", "CONFIG SET x 1"),
            ("~* +@all -@string", "SADD s a", "SET a 1"),
            ("~* -@all +@stream", "XINFO STREAM k", "GET k"),
            ("~* -@all +select|0", "SELECT 0", "SELECT 1"),
            ("~* -@all +select|0 +@connection", "SELECT 1", "GET k"),
            ("~* -@all", "AUTH x", "PING"),
        ] {
            let permissions = permissions(rules);
            assert_eq!(check_line(&permissions, allowed), Ok(()), "{rules}: {allowed}");
            assert_eq!(check_line(&permissions, denied), Err(Denied::Command), "{rules}: {denied}");
        }
        assert!(permissions("~* &* +@all").are_unlimited && !permissions("~* +@all").are_unlimited);
    }

    #[test]
    fn read_and_write_key_patterns_are_independent() {
        let one = permissions("%R~r* %W~w* ~rw* +@all");
        for line in [
            "GET r",
            "LPUSH w 1",
            "SET w 1",
            "SET rw 1 GET",
            "COPY r w",
            "EXISTS r w",
            "TYPE w",
            "SORT r STORE w",
            "BITFIELD r GET u4 0",
            "BITFIELD rw SET u4 0 1",
            "EVAL x 1 rw",
            "EVAL_RO x 1 r",
            "EVAL x 0 r",
            "WATCH r w",
            "GEORADIUS r 1 2 3 M STOREDIST w",
        ] {
            assert_eq!(check_line(&one, line), Ok(()), "{line}");
        }
        for (line, place) in [
            ("GET w", 1),
            ("SET r 1", 1),
            ("SET w 1 GET", 1),
            ("COPY w r", 1),
            ("MGET r rw x", 3),
            ("EXISTS x", 1),
            ("SORT r STORE r", 3),
            ("BITFIELD r SET u4 0 1", 1),
            ("BITFIELD w GET u4 0", 1),
            ("EVAL x 1 r", 3),
            ("WATCH r x", 2),
        ] {
            assert_eq!(check_line(&one, line), Err(Denied::Key(place)), "{line}");
        }
    }

    #[test]
    fn single_selector_must_allow_whole_request() {
        let one = permissions("+mget ~key (~key ~other +mget) (%R~read* +@all) (%W~write* +@all)");
        assert_eq!(check_line(&one, "MGET key other"), Ok(()));
        assert_eq!(check_line(&one, "MGET key other third"), Err(Denied::Key(3)));
        assert_eq!(check_line(&one, "COPY read write"), Err(Denied::Key(2)));
    }

    #[test]
    fn channels_match_globs_and_patterns_match_literally() {
        let one = permissions("+@all &news:* &one");
        for line in
            ["PUBLISH news:a x", "SUBSCRIBE one news:b", "PSUBSCRIBE news:*", "SUNSUBSCRIBE x", "SPUBLISH one x"]
        {
            assert_eq!(check_line(&one, line), Ok(()), "{line}");
        }
        assert_eq!(check_line(&one, "PSUBSCRIBE news:a*"), Err(Denied::Channel(1)));
        assert_eq!(check_line(&one, "SSUBSCRIBE one two"), Err(Denied::Channel(2)));
        assert_eq!(check_line(&one, "PUBLISH two x"), Err(Denied::Channel(1)));
    }

    #[test]
    fn rules_must_name_known_commands() {
        use RuleError::{ArgumentOfSubcommand, Syntax, UnknownCommand};
        for (allows, name, result) in [
            (true, "get", Ok(())),
            (true, "@string", Ok(())),
            (true, "config|get", Ok(())),
            (false, "sync", Ok(())),
            (true, "module|load", Ok(())),
            (true, "select|0", Ok(())),
            (true, "debug|digest", Ok(())),
            (true, "nosuch", Err(UnknownCommand)),
            (true, "@nosuch", Err(UnknownCommand)),
            (true, "config|asdf", Err(UnknownCommand)),
            (false, "config|asdf", Err(UnknownCommand)),
            (true, "get|key1|key2", Err(UnknownCommand)),
            (false, "get|key1", Err(UnknownCommand)),
            (true, "config|get|appendonly", Err(ArgumentOfSubcommand)),
            (true, "select|", Err(Syntax)),
        ] {
            assert_eq!(check_command(allows, name), result, "{name}");
        }
    }
}
