//! Users and their rules, in the words of Redis's `ACL SETUSER`.
//!
//! ```text
//! on sanitize-payload #148d… ~app:* %R~ro:* resetchannels &ch* +@all -@admin (~tmp:* resetchannels -@all +del)
//! flags               hashes of  keys        channels           commands      a selector: a further set of keys,
//!                     passwords                                               channels and commands
//! ```
//!
//! `namespace=carts,sessions` before the commands is this project's own: keys have to be in one of these namespaces, too.
//!
//! [`User::apply`] changes a user by one rule, and its text ([`Display`](std::fmt::Display)) is the list of rules that make it, so
//! this is the form in which users are agreed on, kept and exported. Passwords are hashed before they get here ([`hash_rule`]): nothing
//! holds their text. Left out: which commands there are, which whoever takes rules from outside has checked, and what a user may do,
//! which `core::permissions` makes of them.

use crate::encoding::to_hex;
use crate::namespace::is_name;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::borrow::Cow;
use std::fmt;

/// The user of every client that has not logged in as another one.
pub const DEFAULT_USER: &str = "default";

/// Longest name of a user, in bytes.
pub const USER_NAME_BYTES_MAX: usize = 256;

/// Longest text of a user's rules.
pub const RULES_BYTES_MAX: usize = 64 << 10;

const NAMESPACES: &str = "namespace=";

/// One user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct User {
    /// May log in.
    pub is_on: bool,
    /// Any password will do.
    pub is_open: bool,
    /// What `RESTORE` brings is not checked in depth. Kept for its text: here it always is.
    pub skips_sanitizing: bool,
    /// SHA-256 as 64 lowercase hexadecimal digits.
    pub passwords: Vec<String>,
    /// The first is the user's own, and always there. A request must pass one of them as a whole.
    pub selectors: Vec<Selector>,
}

/// A set of keys, channels and commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector {
    pub has_all_keys: bool,
    pub keys: Vec<KeyPattern>,
    /// Names of the namespaces whose keys these are; none: of all.
    pub namespaces: Vec<String>,
    pub has_all_channels: bool,
    pub channels: Vec<String>,
    /// Commands that no rule names are allowed.
    pub allows_others: bool,
    /// In the order in which they were given; a later one wins.
    pub commands: Vec<CommandRule>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPattern {
    pub may_read: bool,
    pub may_write: bool,
    pub pattern: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandRule {
    pub allows: bool,
    /// A command, `container|subcommand`, `command|first-argument` or `@category`, in lowercase.
    pub name: String,
}

/// Why a rule is none. The texts are Redis's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    #[error("Syntax error")]
    Syntax,
    #[error("Unknown command or category name in ACL")]
    UnknownCommand,
    #[error("Allowing first-arg of a subcommand is not supported")]
    ArgumentOfSubcommand,
    #[error(
        "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. \
         Try 'resetkeys' to start with an empty list of patterns"
    )]
    HasAllKeys,
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any effect. \
         Try 'resetchannels' to start with an empty list of channels"
    )]
    HasAllChannels,
    #[error("The password you are trying to remove from the user does not exist")]
    NoSuchPassword,
    #[error("The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters")]
    PasswordHash,
}

/// Says whether a rule about a command may be given: whether it allows, and the command's name.
pub type CheckCommand<'a> = dyn Fn(bool, &str) -> Result<(), RuleError> + 'a;

/// Takes any command: for rules that were checked before.
pub fn any_command(_: bool, _: &str) -> Result<(), RuleError> {
    Ok(())
}

impl Default for User {
    /// As new: may not log in, and may do nothing.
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
    /// `default` before anybody has changed it: any password will do, and everything is allowed.
    pub fn default_user() -> User {
        let all = Selector { has_all_keys: true, has_all_channels: true, allows_others: true, ..Selector::default() };
        User { is_on: true, is_open: true, selectors: vec![all], ..User::default() }
    }

    /// Whether a client may log in with this password, which takes as long whichever is wrong.
    pub fn accepts(&self, password: &[u8]) -> bool {
        let hash = hash_password(password);
        let is_same = |known: &String| {
            known.len() == hash.len() && known.bytes().zip(hash.bytes()).fold(0, |all, (a, b)| all | (a ^ b)) == 0
        };
        let is_known = self.passwords.iter().fold(false, |found, known| found | is_same(known));
        self.is_on && (self.is_open || is_known)
    }

    /// Changes the user by one rule. After an error the user is as before.
    pub fn apply(&mut self, rule: &str, check: &CheckCommand<'_>) -> Result<(), RuleError> {
        let is = |word: &str| rule.eq_ignore_ascii_case(word);
        match rule.split_at_checked(1) {
            None if rule.is_empty() => {}
            _ if is("on") => self.is_on = true,
            _ if is("off") => self.is_on = false,
            _ if is("sanitize-payload") => self.skips_sanitizing = false,
            _ if is("skip-sanitize-payload") => self.skips_sanitizing = true,
            _ if is("nopass") => (self.is_open, self.passwords) = (true, Vec::new()),
            _ if is("resetpass") => (self.is_open, self.passwords) = (false, Vec::new()),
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

    /// Changes the user by several rules, or not at all. The error names the rule.
    pub fn apply_all(&mut self, rules: &[impl AsRef<str>], check: &CheckCommand<'_>) -> Result<(), String> {
        let mut changed = self.clone();
        for rule in rules.iter().map(AsRef::as_ref) {
            changed.apply(rule, check).map_err(|why| misfit(rule, why))?;
        }
        *self = changed;
        Ok(())
    }
}

/// As `ACL SETUSER` tells of a wrong rule.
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
            _ if is("allkeys") || rule == "~*" => (self.has_all_keys, self.keys) = (true, Vec::new()),
            _ if is("resetkeys") => (self.has_all_keys, self.keys) = (false, Vec::new()),
            _ if is("allchannels") || rule == "&*" => (self.has_all_channels, self.channels) = (true, Vec::new()),
            _ if is("resetchannels") => (self.has_all_channels, self.channels) = (false, Vec::new()),
            _ if is("allnamespaces") => self.namespaces = Vec::new(),
            _ if is("allcommands") || is("+@all") => (self.allows_others, self.commands) = (true, Vec::new()),
            _ if is("nocommands") || is("-@all") => (self.allows_others, self.commands) = (false, Vec::new()),
            Some(("~", pattern)) => self.add_keys(true, true, pattern)?,
            Some(("%", rest)) => {
                // `%RW` without a pattern is taken, as by Redis, and matches no key.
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
                let (allows, name) = (sign == "+", name.to_ascii_lowercase());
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

    /// A later rule for the same word replaces the earlier one, and one for a container those of its subcommands.
    fn add_command(&mut self, allows: bool, name: String) {
        let is_replaced = |known: &CommandRule| {
            known.name.strip_prefix(name.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
        };
        self.commands.retain(|known| !is_replaced(known));
        self.commands.push(CommandRule { allows, name });
    }

    /// As `ACL GETUSER` tells of commands.
    pub fn commands_text(&self) -> String {
        let mut text = String::from(if self.allows_others { "+@all" } else { "-@all" });
        for rule in &self.commands {
            text += if rule.allows { " +" } else { " -" };
            text += &rule.name;
        }
        text
    }

    /// As `ACL GETUSER` tells of keys.
    pub fn keys_text(&self) -> String {
        if self.has_all_keys {
            return "~*".into();
        }
        self.keys.iter().map(KeyPattern::to_string).collect::<Vec<_>>().join(" ")
    }

    /// The rule that limits keys to namespaces; none: they may be in any.
    pub fn namespaces_text(&self) -> Option<String> {
        (!self.namespaces.is_empty()).then(|| format!("{NAMESPACES}{}", self.namespaces.join(",")))
    }

    /// As `ACL GETUSER` tells of channels.
    pub fn channels_text(&self) -> String {
        if self.has_all_channels {
            return "&*".into();
        }
        self.channels.iter().map(|channel| format!("&{channel}")).collect::<Vec<_>>().join(" ")
    }
}

/// The names in a rule `namespace=NAME,…`, in order; none: it is another rule.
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
    /// As `ACL GETUSER` names them.
    pub fn flags(&self) -> impl Iterator<Item = &'static str> + Clone {
        let flags = [
            Some(if self.is_on { "on" } else { "off" }),
            self.is_open.then_some("nopass"),
            Some(if self.skips_sanitizing { "skip-sanitize-payload" } else { "sanitize-payload" }),
        ];
        flags.into_iter().flatten()
    }

    /// Whether its own set of rules leaves nothing out.
    pub fn allows_everything(&self) -> bool {
        self.selectors.first().is_some_and(|own| {
            own.has_all_keys && own.has_all_channels && own.allows_others && own.commands.iter().all(|rule| rule.allows)
        })
    }

    /// The rules without the hashes of passwords, to be shown.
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

/// Rules as words; those from an opening parenthesis to the closing one are one rule.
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
        None => Ok(rules),
    }
}

/// Whether a user may have this name.
pub fn check_user_name(name: &str) -> Result<(), String> {
    match name {
        _ if name.contains([' ', '\0']) => Err("Usernames can't contain spaces or null characters".into()),
        _ if name.is_empty() || name.len() > USER_NAME_BYTES_MAX || name.contains(char::is_control) => {
            Err(format!("a user's name has 1 to {USER_NAME_BYTES_MAX} bytes and no control characters"))
        }
        _ => Ok(()),
    }
}

/// Passwords are agreed on, kept and compared in this form: SHA-256 without salt, as Redis has it.
pub fn hash_password(password: &[u8]) -> String {
    to_hex(&Sha256::digest(password))
}

/// Longest password that is read from a file.
pub const PASSWORD_BYTES_MAX: usize = 4096;

/// The password of a file that has it as its one line, as any editor saves that.
pub fn password_in(file: &[u8]) -> Result<&[u8], String> {
    let line = file.strip_prefix("\u{feff}".as_bytes()).unwrap_or(file);
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    match line.len() {
        0 => Err("it is empty".into()),
        _ if line.contains(&b'\n') => Err("it has more than one line".into()),
        length if length > PASSWORD_BYTES_MAX => Err(format!("it is longer than {PASSWORD_BYTES_MAX} bytes")),
        _ => Ok(line),
    }
}

/// A rule as typed, without the text of a password in it. Any other rule has to be UTF-8.
pub fn hash_rule(rule: &[u8]) -> Result<String, RuleError> {
    match rule.split_first() {
        Some((b'>', password)) => Ok(format!("#{}", hash_password(password))),
        Some((b'<', password)) => Ok(format!("!{}", hash_password(password))),
        _ => String::from_utf8(rule.to_vec()).map_err(|_| RuleError::Syntax),
    }
}

fn check_hash(hash: &str) -> Result<(), RuleError> {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    match hash.len() == 64 && hash.bytes().all(is_digit) {
        true => Ok(()),
        false => Err(RuleError::PasswordHash),
    }
}

/// Rules stand in one line, with spaces between them.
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
    fn the_text_of_a_user_makes_the_same_user() {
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
    fn later_rules_replace_earlier_ones_of_the_same_words() {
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
    fn wrong_rules_change_nothing_and_say_why() {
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
    fn selectors_may_stand_in_several_words() {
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
    fn a_password_is_the_one_line_of_its_file() {
        for file in ["pass word", "pass word\n", "pass word\r\n", "\u{feff}pass word\r\n"] {
            assert_eq!(password_in(file.as_bytes()), Ok(&b"pass word"[..]), "{file:?}");
        }
        assert!(password_in(&[b'x'; PASSWORD_BYTES_MAX]).is_ok());
        for file in ["", "\n", "\u{feff}", "a\nb\n", &"x".repeat(PASSWORD_BYTES_MAX + 1)] {
            assert!(password_in(file.as_bytes()).is_err(), "{:.20}", file);
        }
    }

    #[test]
    fn passwords_are_hashes_and_any_of_them_will_do() {
        let mut one = user("on");
        assert!(!one.accepts(b"secret"));
        for rule in [">secret", ">other"] {
            one.apply(rule, &any_command).expect("a password");
        }
        assert_eq!(one.passwords[0], SECRET);
        assert!(one.accepts(b"secret") && one.accepts(b"other") && !one.accepts(b"Secret") && !one.accepts(b""));
        one.apply("<secret", &any_command).expect("it is there");
        assert!(!one.accepts(b"secret"));
        one.apply("nopass", &any_command).expect("a rule");
        assert!(one.accepts(b"whatever") && one.passwords.is_empty());
        one.apply("off", &any_command).expect("a rule");
        assert!(!one.accepts(b"whatever"));
        assert_eq!(hash_rule(b">secret"), Ok(format!("#{SECRET}")));
        assert_eq!(hash_rule(b">\xff").map(|rule| rule.len()), Ok(65), "a password may be any bytes");
        assert_eq!(hash_rule(b"~\xff"), Err(RuleError::Syntax));
    }
}
