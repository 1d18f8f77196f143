//! Users, as the cluster agrees on them: their rules as text, with hashes of passwords and never a password.
//!
//! A change is a list of rules that is applied to the user as it is when the change is agreed on, so two nodes can change one user at the
//! same time. Whoever proposes it has looked at the names of commands: what they mean is not known here. Errors are worded as clients
//! are to read them.

use super::{ChangeRefused, Metadata};
use dcache_protocol::token::{Token, id_in, is_hash_of};
use dcache_protocol::user::{DEFAULT_USER, RULES_BYTES_MAX, User, any_command, check_user_name};
use dcache_protocol::{Epoch, Role};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Most users of a cluster.
pub const USERS_MAX: usize = 1000;

/// The rules of all users together.
pub const USERS_BYTES_MAX: usize = 1 << 20;

/// Most tokens of one user, and of all together.
pub const TOKENS_OF_USER_MAX: usize = 50;
pub const TOKENS_MAX: usize = 5000;

/// All users that were ever set, by name. `default` is there without being among them.
pub type Users = BTreeMap<String, Arc<Account>>;

/// Rules by the name of the user they change.
pub type UserRules = BTreeMap<String, Vec<String>>;

/// New roles by the name of the user.
pub type UserRoles = BTreeMap<String, Role>;

/// One user with the number that tells it from an earlier one of the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    pub number: u64,
    pub rules: User,
    /// None was ever given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    role: Option<Role>,
    /// Further passwords, which the cluster made.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tokens: Vec<Token>,
}

/// The number of the user `default`, who is never deleted.
pub const DEFAULT_NUMBER: u64 = 1;

/// Below this bit of a number stands which user of one change it was; above it the epoch of the change.
const EPOCH_SHIFT: u32 = 16;

impl Account {
    /// `default` before anybody has changed it.
    pub fn default_account() -> Account {
        Account::new(DEFAULT_NUMBER, User::default_user())
    }

    pub fn new(number: u64, rules: User) -> Account {
        Account { number, rules, role: None, tokens: Vec::new() }
    }

    /// Whether the user may log in with this password or token.
    pub fn accepts(&self, password: &[u8], now_unix_ms: u64) -> bool {
        self.rules.accepts(password) || self.accepts_token(password, now_unix_ms)
    }

    /// Whether this is the text of one of the user's tokens, and may still be used.
    pub fn accepts_token(&self, text: &[u8], now_unix_ms: u64) -> bool {
        let id = id_in(text).filter(|_| self.rules.is_on);
        let token = id.and_then(|id| self.tokens.iter().find(|token| token.id == id));
        token.is_some_and(|token| !token.is_over(now_unix_ms) && is_hash_of(&token.hash, text))
    }

    /// What the user may do by the control API. `default` is an admin until it is told otherwise or its rules are narrowed: whoever sets
    /// the first password must not lock himself out.
    pub fn role(&self) -> Role {
        let is_default = self.number == DEFAULT_NUMBER && self.rules.allows_everything();
        self.role.unwrap_or(if is_default { Role::Admin } else { Role::None })
    }
}

/// All users by name, `default` first.
pub fn all(users: &Users) -> impl Iterator<Item = (&str, Arc<Account>)> {
    let default = find(users, DEFAULT_USER).map(|account| (DEFAULT_USER, account));
    let others = users.iter().filter(|(name, _)| *name != DEFAULT_USER);
    default.into_iter().chain(others.map(|(name, account)| (name.as_str(), Arc::clone(account))))
}

/// The user of this name; `default` always is there.
pub fn find(users: &Users, name: &str) -> Option<Arc<Account>> {
    let first = || (name == DEFAULT_USER).then(|| Arc::new(Account::default_account()));
    users.get(name).cloned().or_else(first)
}

/// The users with these changes, the first of them made at that epoch. Nothing is changed unless all of it is right.
pub fn changed(users: &Users, changes: &UserRules, epoch: Epoch) -> Result<Users, String> {
    let mut after = users.clone();
    for ((name, rules), index) in changes.iter().zip(0..) {
        check_user_name(name)?;
        let new = || Account::new(epoch.0 << EPOCH_SHIFT | index, User::default());
        let mut account = find(users, name).map_or_else(new, |known| (*known).clone());
        account.rules.apply_all(rules, &any_command)?;
        if rules.iter().any(|rule| ends_passwords(rule)) {
            account.tokens.clear();
        }
        if account.rules.to_string().len() > RULES_BYTES_MAX {
            return Err(format!("the rules of user '{name}' are longer than {RULES_BYTES_MAX} bytes"));
        }
        after.insert(name.clone(), Arc::new(account));
    }
    if after.len() > USERS_MAX {
        return Err(format!("a cluster has at most {USERS_MAX} users"));
    }
    if after.values().map(|account| account.rules.to_string().len()).sum::<usize>() > USERS_BYTES_MAX {
        return Err(format!("the rules of all users together are longer than {USERS_BYTES_MAX} bytes"));
    }
    Ok(after)
}

/// A token is a password, so what ends all passwords ends tokens too.
fn ends_passwords(rule: &str) -> bool {
    ["reset", "resetpass", "nopass"].iter().any(|word| rule.eq_ignore_ascii_case(word))
}

impl Metadata {
    pub(super) fn set_users(&mut self, changes: &UserRules, roles: &UserRoles) -> Result<(), ChangeRefused> {
        let mut users = changed(&self.users, changes, Epoch(self.epoch.0 + 1)).map_err(ChangeRefused::Invalid)?;
        for (name, role) in roles {
            let account =
                users.get_mut(name).ok_or_else(|| ChangeRefused::Invalid(format!("no user named {name:?}")))?;
            Arc::make_mut(account).role = Some(*role);
        }
        if users == self.users {
            return Err(ChangeRefused::NoChange);
        }
        self.users = users;
        Ok(())
    }

    /// Tokens that are over make room.
    pub(super) fn add_token(&mut self, user: &str, token: &Token, at_unix_ms: u64) -> Result<(), ChangeRefused> {
        let invalid = |why: String| Err(ChangeRefused::Invalid(why));
        let mut users = self.users.clone();
        for account in users.values_mut().filter(|account| account.tokens.iter().any(|token| token.is_over(at_unix_ms)))
        {
            Arc::make_mut(account).tokens.retain(|token| !token.is_over(at_unix_ms));
        }
        let all = || users.values().flat_map(|account| &account.tokens);
        if all().any(|known| known.id == token.id) {
            return invalid(format!("there is a token {} already", token.id));
        }
        if all().count() >= TOKENS_MAX {
            return invalid(format!("a cluster has at most {TOKENS_MAX} tokens"));
        }
        let Some(account) = users.get_mut(user) else { return invalid(format!("no user named {user:?}")) };
        if account.tokens.len() >= TOKENS_OF_USER_MAX {
            return invalid(format!("user {user} has {TOKENS_OF_USER_MAX} tokens, which is the most"));
        }
        Arc::make_mut(account).tokens.push(token.clone());
        self.users = users;
        Ok(())
    }

    pub(super) fn delete_token(&mut self, id: &str) -> Result<(), ChangeRefused> {
        let has_it = |account: &&mut Arc<Account>| account.tokens.iter().any(|token| token.id == id);
        let account = self.users.values_mut().find(has_it).ok_or(ChangeRefused::NoChange)?;
        Arc::make_mut(account).tokens.retain(|token| token.id != id);
        Ok(())
    }

    pub(super) fn delete_users(&mut self, names: &[String]) -> Result<(), ChangeRefused> {
        if names.iter().any(|name| name == DEFAULT_USER) {
            return Err(ChangeRefused::Invalid("The 'default' user cannot be removed".into()));
        }
        let before = self.users.len();
        self.users.retain(|name, _| !names.contains(name));
        if self.users.len() == before { Err(ChangeRefused::NoChange) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(name: &str, rules: &[&str]) -> UserRules {
        UserRules::from([(name.into(), rules.iter().map(|rule| rule.to_string()).collect())])
    }

    #[test]
    fn changes_add_up_and_a_user_made_anew_is_another_one() {
        let first = changed(&Users::new(), &rules("ana", &["on", "+get"]), Epoch(7)).expect("a user");
        let second = changed(&first, &rules("ana", &["~a:*"]), Epoch(8)).expect("a change");
        assert_eq!(second["ana"].rules.shown(), "on sanitize-payload ~a:* resetchannels -@all +get");
        assert_eq!(first["ana"].number, second["ana"].number);
        let recreated = changed(&Users::new(), &rules("ana", &["on"]), Epoch(9)).expect("a user");
        assert_ne!(recreated["ana"].number, first["ana"].number);
    }

    #[test]
    fn default_is_there_before_it_is_changed() {
        let users = changed(&Users::new(), &rules(DEFAULT_USER, &["resetpass", ">x"]), Epoch(2)).expect("a change");
        assert!(users[DEFAULT_USER].rules.accepts(b"x") && !users[DEFAULT_USER].rules.accepts(b"y"));
        assert_eq!(users[DEFAULT_USER].number, DEFAULT_NUMBER);
        assert!(find(&Users::new(), DEFAULT_USER).is_some_and(|user| user.rules.is_open));
        assert!(find(&Users::new(), "ana").is_none());
    }

    #[test]
    fn tokens_let_in_until_they_end_or_passwords_do() {
        let text = dcache_protocol::token::text_of(&[7; dcache_protocol::token::RANDOM_BYTES]);
        let token = |ends_unix_ms, id: &str| Token {
            id: id.into(),
            name: "ci".into(),
            hash: dcache_protocol::user::hash_password(text.as_bytes()),
            made_unix_ms: 0,
            ends_unix_ms,
        };
        let mut metadata = Metadata::empty();
        let first = token(100, "07070707");
        assert!(metadata.add_token("ana", &first, 0).is_err(), "nobody of that name");
        metadata.set_users(&rules("ana", &["on", ">x"]), &UserRoles::new()).expect("a user");
        metadata.add_token("ana", &first, 0).expect("a token");
        assert!(metadata.add_token("ana", &first, 0).is_err(), "the same id");
        let accepts = |metadata: &Metadata, now| metadata.users["ana"].accepts(text.as_bytes(), now);
        assert!(accepts(&metadata, 99) && !accepts(&metadata, 100));
        let change =
            |metadata: &mut Metadata, rule: &str| metadata.set_users(&rules("ana", &[rule]), &UserRoles::new());
        change(&mut metadata, "off").expect("a change");
        assert!(!accepts(&metadata, 0));
        change(&mut metadata, "on").expect("a change");
        change(&mut metadata, ">y").expect("a further password");
        assert!(accepts(&metadata, 0));
        change(&mut metadata, "resetpass").expect("a change");
        assert!(!accepts(&metadata, 0) && metadata.users["ana"].tokens.is_empty());
        for number in 0..TOKENS_OF_USER_MAX {
            metadata.add_token("ana", &token(100, &format!("{number:08}")), 0).expect("a token");
        }
        assert!(metadata.add_token("ana", &first, 99).is_err(), "too many");
        metadata.add_token("ana", &token(200, "07070707"), 100).expect("the others are over");
        assert_eq!(metadata.users["ana"].tokens.len(), 1);
        metadata.delete_token("07070707").expect("it is there");
        assert_eq!(metadata.delete_token("07070707"), Err(ChangeRefused::NoChange));
    }

    #[test]
    fn users_are_bounded() {
        let long = "x".repeat(RULES_BYTES_MAX);
        let error = changed(&Users::new(), &rules("ana", &[&format!("~{long}")]), Epoch(2)).expect_err("too long");
        assert!(error.contains("longer than"), "{error}");
        let many: UserRules = (0..=USERS_MAX).map(|number| (format!("u{number}"), Vec::new())).collect();
        assert!(changed(&Users::new(), &many, Epoch(2)).expect_err("too many").contains("at most"));
        for name in ["", "a b", "a\0", "a\n", &"x".repeat(300)] {
            assert!(changed(&Users::new(), &rules(name, &[]), Epoch(2)).is_err(), "{name}");
        }
    }
}
