//! Translates a declared user into the ACL rules that produce it.

use dcache_cluster::metadata::users::{all, find};
use dcache_cluster::metadata::{ChangeSet, Metadata};
use dcache_protocol::Role;
use dcache_protocol::apply::DeclaredUser;
use dcache_protocol::user::{DEFAULT_USER, RULES_BYTES_MAX, User, joined_rules};
use dcache_state::access::permissions::check_command;

/// Rules that remove all permissions. Unlike `reset`, they keep the user's passwords and tokens.
const CLEAR: [&str; 6] = ["resetkeys", "resetchannels", "allnamespaces", "-@all", "clearselectors", "sanitize-payload"];

/// Maximum number of declared passwords per user.
const PASSWORDS_MAX: usize = 16;

/// Adds the rules and role of the user `name` to `set`, unless the user already matches.
pub fn plan(metadata: &Metadata, name: &str, user: &DeclaredUser, set: &mut ChangeSet) -> Result<(), String> {
    let account = find(&metadata.users, name);
    if account.is_none() && name.contains(':') {
        return Err("the name must not contain a colon, which ends a name in HTTP authentication".into());
    }
    let before = account.as_ref().map(|account| account.rules.clone()).unwrap_or_default();
    let rules = rules(&before, user)?;
    let mut after = before.clone();
    after.apply_all(&rules, &check_command)?;
    if name == DEFAULT_USER && before.is_open && after.is_on && !after.is_open && after.passwords.is_empty() {
        return Err("declare a password, or add the rule `nopass` to leave authentication off".into());
    }
    let current = account.as_ref().map(|account| account.role());
    let role = user.role.or(current.filter(|_| name == DEFAULT_USER)).unwrap_or_default();
    if after != before || current != Some(role) {
        set.rules.insert(name.into(), rules);
        set.roles.insert(name.into(), role);
    }
    Ok(())
}

/// Describes the changes to authentication that need confirmation.
pub fn risks(before: &Metadata, after: &Metadata) -> Vec<String> {
    let is_open =
        |of: &Metadata| find(&of.users, DEFAULT_USER).is_some_and(|user| user.rules.is_on && user.rules.is_open);
    let has_admin = |of: &Metadata| all(&of.users).any(|(_, user)| user.rules.is_on && user.role() == Role::Admin);
    let risks = [
        (!is_open(before) && is_open(after), "this turns authentication off: clients can connect without logging in"),
        (is_open(before) && !is_open(after), "this turns authentication on: clients and operators will have to log in"),
        (has_admin(before) && !has_admin(after), "no enabled user will have the admin role"),
    ];
    risks.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.into()).collect()
}

fn rules(before: &User, user: &DeclaredUser) -> Result<Vec<String>, String> {
    let hashes = &user.password_hashes;
    if user.rules.len() > RULES_BYTES_MAX || hashes.len() > PASSWORDS_MAX {
        return Err(format!("a user can have at most {RULES_BYTES_MAX} bytes of rules and {PASSWORDS_MAX} passwords"));
    }
    user.check()?;
    let (nopass, words): (Vec<&str>, Vec<&str>) =
        user.rules.split_whitespace().partition(|word| word.eq_ignore_ascii_case("nopass"));
    let mut rules: Vec<String> = CLEAR.map(String::from).into();
    rules.push(if user.enabled { "on" } else { "off" }.into());
    rules.extend(joined_rules(&words)?.into_iter().map(String::from));
    // `nopass` and `resetpass` revoke the user's tokens, so they are used only if a credential is withdrawn.
    let drops_password = !hashes.is_empty() && before.passwords.iter().any(|hash| !hashes.contains(hash));
    match nopass.is_empty() {
        false if !hashes.is_empty() => return Err("the rule `nopass` cannot be combined with a password".into()),
        false if !before.is_open => rules.push("nopass".into()),
        true if before.is_open || drops_password => rules.push("resetpass".into()),
        _ => {}
    }
    rules.extend(hashes.iter().map(|hash| format!("#{hash}")));
    Ok(rules)
}
