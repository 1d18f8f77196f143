//! Parses the users in an ACL file or a `redis.conf`, as written by Redis or Valkey.
//!
//! In an ACL file, every line must define a user, and arguments are separated by whitespace. In a `redis.conf`,
//! arguments may be quoted, `requirepass` and `acl-pubsub-default` apply, and other settings are counted and skipped.
//! Passwords are hashed, and errors never quote a line, because it may contain a password.

use dcache_protocol::resp::parse::{Limits, Parser, Progress};
use dcache_protocol::user::{DEFAULT_USER, User, any_command, check_user_name, hash_password, hash_rule, joined_rules};
use std::collections::BTreeMap;

/// Prefixes of common settings. A file that has one of them is a `redis.conf`, unless its name says otherwise.
const SETTINGS: [&str; 16] = [
    "acl",
    "append",
    "bind",
    "cluster-",
    "daemonize",
    "databases",
    "dbfilename",
    "dir",
    "include",
    "log",
    "max",
    "port",
    "protected-mode",
    "requirepass",
    "save",
    "tls-",
];

/// The users that a file defines.
#[derive(Debug, Default)]
pub struct AclFile {
    /// The rules to apply, by user name. A selector is a single rule.
    pub users: BTreeMap<String, Vec<String>>,
    /// Number of `redis.conf` settings that were skipped.
    pub skipped: usize,
    /// Warnings about settings that affect access but are not imported.
    pub warnings: Vec<String>,
}

/// Parses `text`, the contents of the file `path`. An error includes the line number.
pub fn parse(path: &str, text: &str) -> Result<AclFile, (usize, String)> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let numbered = text.lines().map(str::trim_ascii).zip(1..);
    let lines: Vec<(&str, usize)> = numbered.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')).collect();

    let is_setting = |line: &str| SETTINGS.iter().any(|prefix| first_word(line).starts_with(prefix));
    let is_config =
        path.ends_with(".conf") || (!path.ends_with(".acl") && lines.iter().any(|(line, _)| is_setting(line)));

    let mut reader = Reader { is_config, ..Reader::default() };
    for (line, number) in lines {
        reader.read_line(line, number).map_err(|why| (number, why))?;
    }
    Ok(reader.finish())
}

#[derive(Default)]
pub(super) struct Reader {
    file: AclFile,
    is_config: bool,
    /// The value of the last `requirepass`.
    pub password: Vec<u8>,
    /// Whether `acl-pubsub-default` gives new users all channels.
    pub allows_all_channels: bool,
}

impl Reader {
    pub fn read_line(&mut self, line: &str, number: usize) -> Result<(), String> {
        let word = first_word(line);
        match word.as_str() {
            "user" => self.read_user(line)?,
            _ if !self.is_config
                || !is_setting_name(&word)
                || (word != "requirepass" && word != "loadmodule" && has_rules(line)) =>
            {
                check_spaces(line)?;
                return Err("expected `user`, followed by a name and rules".into());
            }
            "requirepass" => self.password = only_value(line)?,
            "acl-pubsub-default" => self.allows_all_channels = only_value(line)?.eq_ignore_ascii_case(b"allchannels"),
            "aclfile" | "include" => self.warn(number, &word, "import that file too, if it defines users"),
            "rename-command" => {
                self.warn(number, &word, "deny the command with an ACL rule, or start the nodes with --redis-conf")
            }
            _ => self.file.skipped += 1,
        }
        Ok(())
    }

    fn warn(&mut self, number: usize, setting: &str, advice: &str) {
        self.file.warnings.push(format!("line {number}: `{setting}` is not imported; {advice}"));
    }

    fn read_user(&mut self, line: &str) -> Result<(), String> {
        let args = match self.is_config {
            true => unquoted(line)?,
            false => line.split_ascii_whitespace().map(Into::into).collect(),
        };
        self.add_user(args.get(1..).unwrap_or_default())
    }

    /// Adds a user from its name and rules.
    pub fn add_user(&mut self, args: &[Vec<u8>]) -> Result<(), String> {
        args.iter().try_for_each(|arg| check_spaces(&String::from_utf8_lossy(arg)))?;
        let [name, rules @ ..] = args else { return Err("missing user name".into()) };
        let name = String::from_utf8(name.clone()).map_err(|_| "the user name is not valid UTF-8")?;
        check_user_name(&name)?;

        let hashed: Result<Vec<String>, _> = rules.iter().map(|rule| hash_rule(rule)).collect();
        let hashed = hashed.map_err(|why| why.to_string())?;
        let joined = joined_rules(&hashed)?.into_iter().map(String::from);
        let rules: Vec<String> = std::iter::once("reset".to_owned()).chain(joined).collect();
        User::default().apply_all(&rules, &any_command)?;

        match self.file.users.insert(name.clone(), rules) {
            Some(_) => Err(format!("user {name} is defined more than once")),
            None => Ok(()),
        }
    }

    /// Applies the settings that affect users, wherever they appear in the file.
    pub fn finish(self) -> AclFile {
        let Reader { mut file, password, allows_all_channels, .. } = self;
        if allows_all_channels {
            let names_channels = |rule: &String| rule.starts_with('&') || rule.eq_ignore_ascii_case("resetchannels");
            let unrestricted = file.users.values_mut().filter(|rules| !rules.iter().any(names_channels));
            for rules in unrestricted {
                rules.push("allchannels".into());
            }
        }

        if password.is_empty() {
            return file;
        }
        if file.users.contains_key(DEFAULT_USER) {
            file.warnings
                .push("`requirepass` is not imported, because `user default` overrides it, as in Redis".into());
        } else {
            let rules = vec!["on".into(), "resetpass".into(), format!("#{}", hash_password(&password))];
            file.users.insert(DEFAULT_USER.into(), rules);
        }
        file
    }
}

fn first_word(line: &str) -> String {
    line.split_ascii_whitespace().next().unwrap_or_default().to_ascii_lowercase()
}

fn is_setting_name(word: &str) -> bool {
    word.starts_with(|first: char| first.is_ascii_alphabetic())
        && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Returns `true` if the line has ACL rules after its second word, so that it is probably a misspelled `user` line.
fn has_rules(line: &str) -> bool {
    let is_rule = |word: &str| ["on", "off", "nopass"].contains(&word) || word.starts_with(['~', '>', '+']);
    line.split_ascii_whitespace().skip(2).any(is_rule)
}

/// Rejects characters that look like a space but would become part of a name, password or pattern.
fn check_spaces(line: &str) -> Result<(), String> {
    let is_invisible =
        |letter: &char| !letter.is_ascii() && (letter.is_whitespace() || matches!(letter, '\u{200b}' | '\u{feff}'));
    match line.chars().find(is_invisible) {
        Some(letter) => Err(format!("unexpected character U+{:04X}; replace it with a plain space", u32::from(letter))),
        None => Ok(()),
    }
}

/// Splits a `redis.conf` line into arguments. The quoting rules are those of an inline RESP command.
pub(super) fn unquoted(line: &str) -> Result<Vec<Vec<u8>>, String> {
    let input = format!("{line}\r\n");
    let mut parser = Parser::new(Limits::default());
    match parser.parse(input.as_bytes()) {
        Ok(Progress::Request { .. }) => Ok(parser.args(input.as_bytes()).iter().map(<[u8]>::to_vec).collect()),
        _ => Err("the line has unbalanced quotes or is too long".into()),
    }
}

/// Returns the value of a setting that takes exactly one.
fn only_value(line: &str) -> Result<Vec<u8>, String> {
    match &unquoted(line)?[..] {
        [_, value] => Ok(value.clone()),
        _ => Err(format!("`{}` takes one value; quote it if it contains spaces", first_word(line))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules_of(path: &str, text: &str, name: &str) -> String {
        parse(path, text).expect("a valid file").users[name].join(" ")
    }

    #[test]
    fn redis_acl_file_is_imported_unchanged() {
        let text = "# users\nuser default on nopass ~* &* +@all\n\nuser ana on >secret ~a:* (+get ~b)\nmaxmemory 1gb\n";
        let file = parse("-", text).expect("a file");
        assert_eq!(file.users.keys().collect::<Vec<_>>(), ["ana", "default"]);
        assert_eq!(file.users["ana"][..2], ["reset", "on"]);
        assert_eq!(file.skipped, 1);
        assert!(!format!("{file:?}").contains("secret"), "{file:?}");
        let saved = text.replace('\n', "\r\n").replace("user ana", "USER ana");
        assert_eq!(parse("-", &saved).expect("a file with CRLF line endings").users, file.users);
        assert_eq!(rules_of("-", "user app on alldbs +get (~a alldbs)", "app"), "reset on +get (~a)");
    }

    #[test]
    fn malformed_lines_are_reported_by_number() {
        for path in ["users.acl", "redis.conf", "-"] {
            for line in
                ["user", "user b foo", "user a off", "usr b on >secret", "user\u{a0}b on", "user b\u{a0}on", ">secret"]
            {
                let (number, why) = parse(path, &format!("user a on\n{line}\n")).expect_err(line);
                assert!(number == 2 && !why.contains("secret"), "{path}: {line}: {why}");
            }
        }
        assert!(parse("users.acl", "user a on\nport 6379\n").is_err());
    }

    #[test]
    fn access_settings_of_redis_conf_are_applied() {
        let hash = hash_password(b"pass word");
        let text = "bind 127.0.0.1 -::1\nuser app on \">pass word\"\nrequirepass \"pass word\"\nacl-pubsub-default allchannels\n";
        assert_eq!(rules_of("-", text, "default"), format!("on resetpass #{hash}"));
        assert_eq!(rules_of("-", text, "app"), format!("reset on #{hash} allchannels"));
        let file =
            parse("redis.conf", "requirepass x\nuser default on nopass\naclfile /etc/users.acl\n").expect("a file");
        assert_eq!(file.users["default"], ["reset", "on", "nopass"]);
        assert_eq!(file.warnings.len(), 2, "{file:?}");
    }
}
