//! Detects changes to users that are valid but rarely intended, so that `dcache user` can warn about them.

use dcache_app::output::{clean, quoted};
use dcache_protocol::user::{Selector, User};

/// The consequence of a change for which [`disables_login`] returns `true`.
pub const LOGIN_DISABLED: &str = "this turns authentication off: the user `default` will need no password, so clients \
                                  can connect without logging in";

/// The ACL categories of `FLUSHALL` and `FLUSHDB`.
const FLUSH_CATEGORIES: [&str; 4] = ["@keyspace", "@write", "@slow", "@dangerous"];

/// Returns `true` if changing the user `default` from `before` to `after` ends the need to log in.
pub fn disables_login(before: &User, after: &User) -> bool {
    let is_open = |user: &User| user.is_on && user.is_open;
    is_open(after) && !is_open(before)
}

/// Returns a warning if `user` is restricted by key patterns but may flush. As in Redis, a flush ignores key patterns.
pub fn flush_warning(name: &str, user: &User) -> Option<String> {
    let writes_all =
        |rules: &Selector| rules.has_all_keys || rules.keys.iter().any(|key| key.may_write && key.pattern == "*");
    let is_limited =
        !user.selectors.iter().any(writes_all) && user.selectors.iter().any(|rules| !rules.keys.is_empty());
    let flushes =
        |command: &&str| user.selectors.iter().any(|rules| rules.namespaces.is_empty() && allows(rules, command));
    let command = ["flushall", "flushdb"].into_iter().find(flushes).filter(|_| is_limited)?.to_uppercase();
    let name = clean(name);
    Some(format!(
        "{name} can delete all keys with {command}, because key patterns do not restrict it. To prevent that: dcache \
         user set {} -flushall -flushdb",
        quoted(&name)
    ))
}

/// Returns `true` if `rules` allow `command`, which must be `flushall` or `flushdb`.
fn allows(rules: &Selector, command: &str) -> bool {
    let last =
        rules.commands.iter().rfind(|rule| rule.name == command || FLUSH_CATEGORIES.contains(&rule.name.as_str()));
    last.map_or(rules.allows_others, |rule| rule.allows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pattern_users_that_can_flush_get_warning() {
        for (rules, is_risky) in [
            ("~orders:* +@read +@write", true),
            ("~orders:* +@all -flushall", true),
            ("%R~* +@all", true),
            ("~orders:* +@read +@write -@dangerous", false),
            ("~orders:* +@all -flushall -flushdb", false),
            ("~orders:* namespace=orders +@all", false),
            ("~* +@all", false),
        ] {
            let user = User::try_from(rules.to_owned()).expect("valid rules");
            assert_eq!(flush_warning("app", &user).is_some(), is_risky, "{rules}");
        }
    }
}
