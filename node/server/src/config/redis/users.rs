//! The users of a Redis configuration, which come from `user` lines, `requirepass` and the `aclfile`.

use super::RedisConfig;
use super::syntax::{Directive, lines_of};
use crate::config::acl_file::{AclFile, Reader};
use dcache_base::error::ConfigError;
use dcache_cluster::metadata::users::{UserRules, Users, all};
use dcache_protocol::user::User;
use dcache_state::access::permissions::check_command;
use std::path::PathBuf;

/// The directives that define users. They are kept so that `ACL LOAD` reads the file exactly as a start does.
#[derive(Clone, Debug, Default)]
pub struct UserSources {
    /// The `aclfile`, if there is one.
    pub path: Option<PathBuf>,
    user_lines: Vec<Directive>,
    password: String,
    allows_all_channels: bool,
}

impl UserSources {
    pub(super) fn new(config: &RedisConfig, directives: &[Directive]) -> UserSources {
        UserSources {
            path: config.path("aclfile"),
            user_lines: directives.iter().filter(|directive| directive.name == "user").cloned().collect(),
            password: config.value("requirepass").into(),
            allows_all_channels: config.value("acl-pubsub-default") == "allchannels",
        }
    }

    /// Returns the users that the directives and the current contents of the file define.
    pub fn read(&self) -> Result<AclFile, ConfigError> {
        let failed = |place: &str, why: String| ConfigError::usage(format!("{place}: {why}"));
        let mut reader = Reader::default();
        reader.password = self.password.clone().into();
        reader.allows_all_channels = self.allows_all_channels;

        for Directive { args, place, .. } in &self.user_lines {
            let args: Vec<Vec<u8>> = args.iter().map(|arg| arg.clone().into_bytes()).collect();
            reader.add_user(&args).map_err(|why| failed(place, why))?;
        }

        if let Some(path) = &self.path {
            for (line, place) in lines_of(path)? {
                reader.read_line(&line, 0).map_err(|why| failed(&place, why))?;
            }
        }
        Ok(reader.finish())
    }

    /// Returns the contents of an ACL file with `users`. Fails if a start could not read them.
    pub fn file_contents(&self, users: &Users) -> Result<String, String> {
        let mut text = String::new();
        for (name, account) in all(users) {
            // A user must not be defined twice.
            if self.user_lines.iter().any(|line| line.args.first().is_some_and(|defined| defined == name)) {
                continue;
            }

            let line = format!("user {name} {}", account.rules);
            if line.contains(['\n', '\r', char::REPLACEMENT_CHARACTER])
                || Reader::default().read_line(&line, 0).is_err()
            {
                return Err(format!("user {name} has a character that an ACL file cannot contain"));
            }
            text.push_str(&line);
            text.push('\n');
        }
        Ok(text)
    }
}

/// Fails if a rule names an unknown command or category. A misspelled denial would deny nothing.
pub fn check_command_names(users: &UserRules) -> Result<(), String> {
    for (name, rules) in users {
        User::default().apply_all(rules, &check_command).map_err(|why| format!("user {name}: {why}"))?;
    }
    Ok(())
}
