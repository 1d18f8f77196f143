//! Users and their ACL rules, in the syntax of Redis's `ACL SETUSER`.
//!
//! ```text
//! on sanitize-payload #148d… ~app:* %R~ro:* resetchannels &ch* +@all -@admin (~tmp:* resetchannels -@all +del)
//! flags               password   keys        channels           commands      a selector: an additional set of keys,
//!                     hashes                                                  channels and commands
//! ```
//!
//! `namespace=carts,sessions`, written before the commands, is a dcache extension. It also requires keys to be in one
//! of those namespaces.
//!
//! [`User::apply`] applies one rule to a user. A user's [`Display`](std::fmt::Display) output is a list of rules that
//! recreates it, and is the form in which users are replicated, stored and exported. Passwords are hashed first by
//! [`hash_rule`], so they are never stored in plaintext.
//!
//! This module does not know which commands exist, so callers must validate command names in rules from outside.
//! `core::access::permissions` enforces the rules.

use crate::encoding::to_hex;
use crate::namespace::is_name;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::borrow::Cow;
use std::fmt;

/// Name of the user that a client has until it authenticates as another.
pub const DEFAULT_USER: &str = "default";

/// Maximum length of a user name, in bytes.
pub const USER_NAME_BYTES_MAX: usize = 256;

/// Maximum length of a user's rules as text, in bytes.
pub const RULES_BYTES_MAX: usize = 64 << 10;

const NAMESPACES: &str = "namespace=";

/// Valkey's rule that permits all databases. Valkey 9.1 writes it for every user.
const ALL_DATABASES: &str = "alldbs";

/// An ACL user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct User {
    /// Whether the user may log in.
    pub is_on: bool,
    /// Whether any password is accepted (`nopass`).
    pub is_open: bool,
    /// The `skip-sanitize-payload` flag. It is kept only so that the rules round-trip: dcache always validates
    /// `RESTORE` payloads.
    pub skips_sanitizing: bool,
    /// SHA-256 password hashes, each as 64 lowercase hex digits.
    pub passwords: Vec<String>,
    /// The user's selectors. The first is the root selector and is always present. A request is allowed if a single
    /// selector permits all of it.
    pub selectors: Vec<Selector>,
}

/// A set of permitted keys, channels and commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector {
    /// Whether all keys are permitted (`~*`).
    pub has_all_keys: bool,
    /// The permitted key patterns.
    pub keys: Vec<KeyPattern>,
    /// The namespaces to which keys are restricted. Empty for no restriction.
    pub namespaces: Vec<String>,
    /// Whether all channels are permitted (`&*`).
    pub has_all_channels: bool,
    /// The permitted channel patterns.
    pub channels: Vec<String>,
    /// Whether commands that match no rule are allowed (`+@all`).
    pub allows_others: bool,
    /// The command rules in the order given. Later rules take precedence.
    pub commands: Vec<CommandRule>,
}

/// A key pattern and the access that it grants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPattern {
    /// Whether matching keys may be read.
    pub may_read: bool,
    /// Whether matching keys may be written.
    pub may_write: bool,
    /// The glob pattern.
    pub pattern: String,
}

/// A rule that allows or denies a command or category.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandRule {
    /// `true` for an allow rule (`+`), `false` for a deny rule (`-`).
    pub allows: bool,
    /// The rule's target in lowercase: a command, `container|subcommand`, `command|first-argument` or `@category`.
    pub name: String,
}

/// The reason why a rule is invalid. The messages match Redis's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// The rule is malformed.
    #[error("Syntax error")]
    Syntax,
    /// The rule names an unknown command or category.
    #[error("Unknown command or category name in ACL")]
    UnknownCommand,
    /// The rule tries to allow a first argument of a subcommand.
    #[error("Allowing first-arg of a subcommand is not supported")]
    ArgumentOfSubcommand,
    /// A key pattern was added after all keys were permitted.
    #[error(
        "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. \
         Try 'resetkeys' to start with an empty list of patterns"
    )]
    HasAllKeys,
    /// A channel pattern was added after all channels were permitted.
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any effect. \
         Try 'resetchannels' to start with an empty list of channels"
    )]
    HasAllChannels,
    /// The password to remove does not exist.
    #[error("The password you are trying to remove from the user does not exist")]
    NoSuchPassword,
    /// A password hash is malformed.
    #[error("The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters")]
    PasswordHash,
    /// The rule restricts a user to certain databases, which is a Valkey extension.
    #[error("Database rules are not supported. Create a namespace for the database, and use 'namespace=NAME'")]
    Databases,
}

/// A callback that validates a command rule. Its arguments are whether the rule is an allow rule, and the command's
/// name.
pub type CheckCommand<'a> = dyn Fn(bool, &str) -> Result<(), RuleError> + 'a;

/// Accepts every command rule. Use it as the [`CheckCommand`] for rules that were already validated.
pub fn any_command(_: bool, _: &str) -> Result<(), RuleError> {
    Ok(())
}

impl Default for User {
    /// Returns a new user, which is disabled and has no permissions.
    fn default() -> User {
        User {
            is_on: false,
            is_open: false,
            skips_sanitizing: false,
            passwords: Vec::new(),
            selectors: vec![Selector::default()],
        }
    }
}

impl User {
    /// Returns the initial `default` user, which accepts any password and has all permissions.
    pub fn default_user() -> User {
        let all = Selector { has_all_keys: true, has_all_channels: true, allows_others: true, ..Selector::default() };
        User { is_on: true, is_open: true, selectors: vec![all], ..User::default() }
    }

    /// Returns `true` if the user may log in with `password`. The hash comparison takes constant time.
    pub fn accepts(&self, password: &[u8]) -> bool {
        let hash = hash_password(password);
        let is_same = |known: &String| {
            known.len() == hash.len() && known.bytes().zip(hash.bytes()).fold(0, |all, (a, b)| all | (a ^ b)) == 0
        };
        let is_known = self.passwords.iter().fold(false, |found, known| found | is_same(known));
        self.is_on && (self.is_open || is_known)
    }

    /// Applies one rule. On error, the user is unchanged.
    pub fn apply(&mut self, rule: &str, check: &CheckCommand<'_>) -> Result<(), RuleError> {
        let is = |word: &str| rule.eq_ignore_ascii_case(word);

        match rule.split_at_checked(1) {
            None if rule.is_empty() => {}
            _ if is("on") => self.is_on = true,
            _ if is("off") => self.is_on = false,
            _ if is("sanitize-payload") => self.skips_sanitizing = false,
            _ if is("skip-sanitize-payload") => self.skips_sanitizing = true,
            _ if is("nopass") => {
                self.is_open = true;
                self.passwords = Vec::new();
            }
            _ if is("resetpass") => {
                self.is_open = false;
                self.passwords = Vec::new();
            }
            _ if is("clearselectors") => self.selectors.truncate(1),
            _ if is("reset") => *self = User::default(),
            Some((">" | "<", password)) => {
                let sign = if rule.starts_with('>') { '#' } else { '!' };
                return self.apply(&format!("{sign}{}", hash_password(password.as_bytes())), check);
            }
            Some(("#", hash)) => {
                check_hash(hash)?;
                if !self.passwords.iter().any(|known| known == hash) {
                    self.passwords.push(hash.into());
                }
                self.is_open = false;
            }
            Some(("!", hash)) => {
                check_hash(hash)?;
                let place = self.passwords.iter().position(|known| known == hash);
                self.passwords.remove(place.ok_or(RuleError::NoSuchPassword)?);
            }
            Some(("(", rest)) if rest.ends_with(')') => {
                let mut selector = Selector::default();
                for rule in rest[..rest.len() - 1].split(' ').filter(|rule| !rule.is_empty()) {
                    selector.apply(rule, check)?;
                }
                self.selectors.push(selector);
            }
            _ => self.selectors.first_mut().ok_or(RuleError::Syntax)?.apply(rule, check)?,
        }

        Ok(())
    }

    /// Applies all `rules` atomically. The error names the rule that failed.
    pub fn apply_all(&mut self, rules: &[impl AsRef<str>], check: &CheckCommand<'_>) -> Result<(), String> {
        let mut changed = self.clone();
        for rule in rules.iter().map(AsRef::as_ref) {
            changed.apply(rule, check).map_err(|why| misfit(rule, why))?;
        }
        *self = changed;
        Ok(())
    }
}

/// Formats the `ACL SETUSER` error for an invalid rule.
pub fn misfit(rule: &str, why: RuleError) -> String {
    format!("Error in ACL SETUSER modifier '{rule}': {why}")
}

impl Selector {
    fn apply(&mut self, rule: &str, check: &CheckCommand<'_>) -> Result<(), RuleError> {
        let is = |word: &str| rule.eq_ignore_ascii_case(word);
        if let Some(names) = namespaces_of(rule) {
            self.namespaces = names?;
            return Ok(());
        }

        match rule.split_at_checked(1) {
            _ if is("allkeys") || rule == "~*" => {
                self.has_all_keys = true;
                self.keys = Vec::new();
            }
            _ if is("resetkeys") => {
                self.has_all_keys = false;
                self.keys = Vec::new();
            }
            _ if is("allchannels") || rule == "&*" => {
                self.has_all_channels = true;
                self.channels = Vec::new();
            }
            _ if is("resetchannels") => {
                self.has_all_channels = false;
                self.channels = Vec::new();
            }
            _ if is("resetdbs") || rule.get(..3).is_some_and(|start| start.eq_ignore_ascii_case("db=")) => {
                return Err(RuleError::Databases);
            }
            _ if is("allnamespaces") => self.namespaces = Vec::new(),
            _ if is("allcommands") || is("+@all") => {
                self.allows_others = true;
                self.commands = Vec::new();
            }
            _ if is("nocommands") || is("-@all") => {
                self.allows_others = false;
                self.commands = Vec::new();
            }
            Some(("~", pattern)) => self.add_keys(true, true, pattern)?,
            Some(("%", rest)) => {
                // `%RW` without a pattern is accepted, as in Redis, and treated as an empty pattern.
                let (letters, pattern) = rest.split_once('~').unwrap_or((rest, ""));
                let (may_read, may_write) = match letters.to_ascii_uppercase().as_str() {
                    "R" => (true, false),
                    "W" => (false, true),
                    "RW" | "WR" => (true, true),
                    _ => return Err(RuleError::Syntax),
                };
                self.add_keys(may_read, may_write, pattern)?;
            }
            Some(("&", pattern)) => {
                if self.has_all_channels {
                    return Err(RuleError::HasAllChannels);
                }
                check_text(pattern)?;
                if !self.channels.iter().any(|known| known == pattern) {
                    self.channels.push(pattern.into());
                }
            }
            Some((sign @ ("+" | "-"), name)) => {
                let allows = sign == "+";
                let name = name.to_ascii_lowercase();
                check_text(&name)?;
                check(allows, &name)?;
                self.add_command(allows, name);
            }
            _ => return Err(RuleError::Syntax),
        }
        Ok(())
    }

    fn add_keys(&mut self, may_read: bool, may_write: bool, pattern: &str) -> Result<(), RuleError> {
        if self.has_all_keys {
            return Err(RuleError::HasAllKeys);
        }
        check_text(pattern)?;
        match self.keys.iter_mut().find(|known| known.pattern == pattern) {
            Some(known) => {
                known.may_read |= may_read;
                known.may_write |= may_write;
            }
            None => self.keys.push(KeyPattern { may_read, may_write, pattern: pattern.into() }),
        }
        Ok(())
    }

    /// Adds a command rule. It replaces earlier rules for the same name and, for a container command, for its
    /// subcommands.
    fn add_command(&mut self, allows: bool, name: String) {
        let is_replaced = |known: &CommandRule| {
            known.name.strip_prefix(name.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
        };
        self.commands.retain(|known| !is_replaced(known));
        self.commands.push(CommandRule { allows, name });
    }

    /// Formats the command rules as `ACL GETUSER` does.
    pub fn commands_text(&self) -> String {
        let mut text = String::from(if self.allows_others { "+@all" } else { "-@all" });
        for rule in &self.commands {
            text += if rule.allows { " +" } else { " -" };
            text += &rule.name;
        }
        text
    }

    /// Formats the key patterns as `ACL GETUSER` does.
    pub fn keys_text(&self) -> String {
        if self.has_all_keys {
            return "~*".into();
        }
        self.keys.iter().map(KeyPattern::to_string).collect::<Vec<_>>().join(" ")
    }

    /// Returns the `namespace=` rule, or `None` if keys are not restricted to any namespaces.
    pub fn namespaces_text(&self) -> Option<String> {
        (!self.namespaces.is_empty()).then(|| format!("{NAMESPACES}{}", self.namespaces.join(",")))
    }

    /// Formats the channel patterns as `ACL GETUSER` does.
    pub fn channels_text(&self) -> String {
        if self.has_all_channels {
            return "&*".into();
        }
        self.channels.iter().map(|channel| format!("&{channel}")).collect::<Vec<_>>().join(" ")
    }
}

/// Parses a `namespace=NAME,…` rule into sorted, distinct names. Returns `None` if `rule` is of another kind.
fn namespaces_of(rule: &str) -> Option<Result<Vec<String>, RuleError>> {
    let (word, names) = rule.split_at_checked(NAMESPACES.len())?;
    if !word.eq_ignore_ascii_case(NAMESPACES) {
        return None;
    }
    let mut names: Vec<String> = names.split(',').map(str::to_owned).collect();
    names.sort_unstable();
    names.dedup();
    Some(if names.iter().all(|name| is_name(name)) { Ok(names) } else { Err(RuleError::Syntax) })
}

impl fmt::Display for KeyPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = match (self.may_read, self.may_write) {
            (true, false) => "%R~",
            (false, true) => "%W~",
            _ => "~",
        };
        write!(f, "{sign}{}", self.pattern)
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = self.keys_text();
        if !keys.is_empty() {
            write!(f, "{keys} ")?;
        }

        if !self.has_all_channels {
            f.write_str("resetchannels ")?;
        }
        let channels = self.channels_text();
        if !channels.is_empty() {
            write!(f, "{channels} ")?;
        }

        if let Some(namespaces) = self.namespaces_text() {
            write!(f, "{namespaces} ")?;
        }
        f.write_str(&self.commands_text())
    }
}

impl User {
    /// Returns the user's flags as `ACL GETUSER` names them.
    pub fn flags(&self) -> impl Iterator<Item = &'static str> + Clone {
        let flags = [
            Some(if self.is_on { "on" } else { "off" }),
            self.is_open.then_some("nopass"),
            Some(if self.skips_sanitizing { "skip-sanitize-payload" } else { "sanitize-payload" }),
        ];
        flags.into_iter().flatten()
    }

    /// Returns `true` if the root selector permits all keys in all namespaces, all channels and all commands.
    pub fn allows_everything(&self) -> bool {
        self.selectors.first().is_some_and(|own| {
            let has_all_commands = own.allows_others && own.commands.iter().all(|rule| rule.allows);
            own.has_all_keys && own.namespaces.is_empty() && own.has_all_channels && has_all_commands
        })
    }

    /// Returns the user's rules without password hashes, for display.
    pub fn shown(&self) -> String {
        User { passwords: Vec::new(), ..self.clone() }.to_string()
    }
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.flags().try_for_each(|flag| write!(f, "{flag} "))?;
        self.passwords.iter().try_for_each(|hash| write!(f, "#{hash} "))?;
        for (index, selector) in self.selectors.iter().enumerate() {
            match index {
                0 => write!(f, "{selector}")?,
                _ => write!(f, " ({selector})")?,
            }
        }
        Ok(())
    }
}

impl From<User> for String {
    fn from(user: User) -> String {
        user.to_string()
    }
}

impl TryFrom<String> for User {
    type Error = String;

    fn try_from(text: String) -> Result<User, String> {
        let words: Vec<&str> = text.split(' ').filter(|word| !word.is_empty()).collect();
        let mut user = User::default();
        user.apply_all(&joined_rules(&words)?, &any_command)?;
        Ok(user)
    }
}

/// Groups arguments into rules, joining those between an opening and a closing parenthesis into one selector rule.
///
/// Valkey's `alldbs` is dropped, because every user may use all databases. It therefore never reaches the metadata log,
/// where nodes of earlier releases would reject it.
pub fn joined_rules(words: &[impl AsRef<str>]) -> Result<Vec<Cow<'_, str>>, String> {
    let mut rules: Vec<Cow<'_, str>> = Vec::new();
    let mut open: Option<(&str, String)> = None;
    for word in words.iter().map(AsRef::as_ref) {
        match &mut open {
            None if word.starts_with('(') && !word.ends_with(')') => open = Some((word, word.into())),
            None => rules.push(word.into()),
            Some((_, selector)) => {
                selector.push(' ');
                selector.push_str(word);
                if word.ends_with(')') {
                    rules.extend(open.take().map(|(_, selector)| selector.into()));
                }
            }
        }
    }
    match open {
        Some((start, _)) => Err(format!("Unmatched parenthesis in acl selector starting at '{start}'.")),
        None => Ok(rules.into_iter().filter_map(without_all_databases).collect()),
    }
}

/// Removes `alldbs` from a selector rule. Returns `None` if `rule` is `alldbs` itself.
fn without_all_databases(rule: Cow<'_, str>) -> Option<Cow<'_, str>> {
    let is_kept = |word: &&str| !word.eq_ignore_ascii_case(ALL_DATABASES);
    let selector = rule.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
    if let Some(selector) = selector {
        let words: Vec<&str> = selector.split(' ').filter(is_kept).collect();
        return Some(format!("({})", words.join(" ")).into());
    }
    (!rule.eq_ignore_ascii_case(ALL_DATABASES)).then_some(rule)
}

/// Checks that `name` is a valid user name.
pub fn check_user_name(name: &str) -> Result<(), String> {
    match name {
        _ if name.contains([' ', '\0']) => Err("Usernames can't contain spaces or null characters".into()),
        _ if name.is_empty() || name.len() > USER_NAME_BYTES_MAX || name.contains(char::is_control) => {
            Err(format!("a user name must be 1 to {USER_NAME_BYTES_MAX} bytes long and contain no control characters"))
        }
        _ => Ok(()),
    }
}

/// Hashes a password with unsalted SHA-256, as Redis does. Passwords are replicated, stored and compared in this form.
pub fn hash_password(password: &[u8]) -> String {
    to_hex(&Sha256::digest(password))
}

/// Maximum length of a password read from a file, in bytes.
pub const PASSWORD_BYTES_MAX: usize = 4096;

/// Replaces a plaintext password rule (`>` or `<`) with the equivalent hash rule. Other rules are returned unchanged
/// and must be UTF-8.
pub fn hash_rule(rule: &[u8]) -> Result<String, RuleError> {
    match rule.split_first() {
        Some((b'>', password)) => Ok(format!("#{}", hash_password(password))),
        Some((b'<', password)) => Ok(format!("!{}", hash_password(password))),
        _ => String::from_utf8(rule.to_vec()).map_err(|_| RuleError::Syntax),
    }
}

pub(crate) fn check_hash(hash: &str) -> Result<(), RuleError> {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    match hash.len() == 64 && hash.bytes().all(is_digit) {
        true => Ok(()),
        false => Err(RuleError::PasswordHash),
    }
}

/// Rejects whitespace and NUL, because rules are stored on one line, separated by spaces.
fn check_text(text: &str) -> Result<(), RuleError> {
    match text.contains(|character: char| character.is_ascii_whitespace() || character == '\0') {
        true => Err(RuleError::Syntax),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";

    fn user(rules: &str) -> User {
        User::try_from(rules.to_string()).unwrap_or_else(|why| panic!("{rules}: {why}"))
    }

    #[test]
    fn user_round_trips_through_text() {
        for rules in [
            "off sanitize-payload resetchannels -@all",
            "on nopass sanitize-payload ~* &* +@all",
            "on nopass sanitize-payload resetchannels &foo +@all",
            "on nopass sanitize-payload ~* resetchannels namespace=carts,s.1 +@all (~* &* namespace=default -@all +get)",
            &format!(
                "on skip-sanitize-payload #{SECRET} ~app:* %R~ro:* %W~wo:* resetchannels &ch* +@all -@admin +config|get \
                 (~tmp:* resetchannels -@all +del) (resetchannels -@all)"
            ),
        ] {
            assert_eq!(user(rules).to_string(), rules);
            let text = serde_json::to_string(&user(rules)).expect("a string");
            assert_eq!(serde_json::from_str::<User>(&text).expect("a user"), user(rules));
        }
        assert_eq!(User::default_user(), user("on nopass ~* &* +@all"));
    }

    #[test]
    fn later_rules_replace_earlier_ones() {
        for (rules, text) in [
            ("+@all -@hash -@slow +hget -@hash", "+@all -@slow +hget -@hash"),
            ("+client|list +client|list +config|get +config +acl|list -acl", "-@all +client|list +config -acl"),
            ("+@HASH +@hash +HGET +hGeT", "-@all +@hash +hget"),
            ("-@string -@slow +@all", "+@all"),
            ("+config +config|get -config|set +config", "-@all +config"),
            ("+get +getset -get", "-@all +getset -get"),
        ] {
            assert_eq!(user(rules).selectors[0].commands_text(), text, "{rules}");
        }
        assert_eq!(user("%R~foo %W~foo %RW~bar").selectors[0].keys_text(), "~foo ~bar");
        let namespaces = |rules: &str| user(rules).selectors[0].namespaces_text();
        assert_eq!(namespaces("namespace=a NAMESPACE=c,b,c"), Some("namespace=b,c".into()));
        assert_eq!(namespaces("namespace=a allnamespaces"), None);
    }

    #[test]
    fn invalid_rules_fail_without_changing_user() {
        let all = "'allkeys' flag) is not valid";
        for (rules, why) in [
            (&["on", "foo"][..], "Error in ACL SETUSER modifier 'foo': Syntax error"),
            (&["~*", "~a"], all),
            (&["&*", "&a"], "'allchannels' flag) is not valid"),
            (&["%~"], "modifier '%~': Syntax error"),
            (&["%"], "modifier '%': Syntax error"),
            (&["%X~a"], "Syntax error"),
            (&["~a b"], "Syntax error"),
            (&["#12"], "must be exactly 64 characters"),
            (&["<nosuch"], "does not exist"),
            (&[")"], "Syntax error"),
            (&["namespace="], "modifier 'namespace=': Syntax error"),
            (&["namespace=a,,b"], "Syntax error"),
            (&["namespace=a b"], "Syntax error"),
            (&["db=0,1"], "Database rules are not supported"),
            (&["resetdbs"], "Database rules are not supported"),
            (&[" () "], "Syntax error"),
            (&["(&* &fail)"], "modifier '(&* &fail)': Adding a pattern after the"),
        ] {
            let mut changed = User::default_user();
            changed.apply("resetkeys", &any_command).expect("a rule");
            changed.apply("resetchannels", &any_command).expect("a rule");
            let before = changed.clone();
            let error = changed.apply_all(rules, &any_command).expect_err("wrong");
            assert!(error.contains(why), "{rules:?}: {error}");
            assert_eq!(changed, before);
        }
    }

    #[test]
    fn selector_may_span_several_arguments() {
        let words = ["on", "(~key5", "+get", ")", "(", "~key6", "+get", ")", "( ~key7 +get)"];
        let rules = joined_rules(&words).expect("closed");
        assert_eq!(rules, ["on", "(~key5 +get )", "( ~key6 +get )", "( ~key7 +get)"]);
        let mut made = User::default();
        made.apply_all(&rules, &any_command).expect("rules");
        assert_eq!(
            made.selectors.iter().skip(1).map(Selector::keys_text).collect::<Vec<_>>(),
            ["~key5", "~key6", "~key7"]
        );
        let open = joined_rules(&["(+PING", "(+SELECT"]).expect_err("open");
        assert_eq!(open, "Unmatched parenthesis in acl selector starting at '(+PING'.");
    }

    #[test]
    fn valkey_alldbs_rule_is_dropped() {
        let words = ["on", "alldbs", "+get", "(~a", "ALLDBS", "+set)", "(alldbs)"];
        assert_eq!(joined_rules(&words).expect("closed"), ["on", "+get", "(~a +set)", "()"]);
    }

    #[test]
    fn namespace_restriction_does_not_allow_everything() {
        assert!(user("~* &* +@all").allows_everything());
        assert!(!user("~* &* +@all namespace=carts").allows_everything());
    }

    #[test]
    fn any_stored_password_hash_authenticates() {
        let mut one = user("on");
        assert!(!one.accepts(b"secret"));
        for rule in [">secret", ">other"] {
            one.apply(rule, &any_command).expect("a password");
        }
        assert_eq!(one.passwords[0], SECRET);
        assert!(one.accepts(b"secret") && one.accepts(b"other") && !one.accepts(b"Secret") && !one.accepts(b""));
        one.apply("<secret", &any_command).expect("password exists");
        assert!(!one.accepts(b"secret"));
        one.apply("nopass", &any_command).expect("a rule");
        assert!(one.accepts(b"whatever") && one.passwords.is_empty());
        one.apply("off", &any_command).expect("a rule");
        assert!(!one.accepts(b"whatever"));
        assert_eq!(hash_rule(b">secret"), Ok(format!("#{SECRET}")));
        assert_eq!(hash_rule(b">\xff").map(|rule| rule.len()), Ok(65), "a password may contain any bytes");
        assert_eq!(hash_rule(b"~\xff"), Err(RuleError::Syntax));
    }
}
