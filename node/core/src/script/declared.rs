//! Static check that a script never has to wait for a key halfway through. Such a script needs no undo data.
//!
//! An undeclared key may be held by another script or owned by another node. Before the first write that is harmless,
//! because the script can restart on a script thread. The check therefore covers the calls after the first write. Each
//! must pass its keys as `KEYS[…]`, or as a local variable that was initialized from `KEYS[…]` and not reassigned. The
//! check is valid only for scripts without loops or functions ([`super::loop_free`]), whose statements run in source
//! order.

use super::loop_free::{LuaToken, tokens};
use dcache_commands::{self as command, Command, Find};

/// Returns whether the source shows that every call after the first write uses only declared keys.
pub(super) fn names_its_keys(text: &[u8]) -> bool {
    let tokens: Vec<LuaToken<'_>> = tokens(text).collect();
    let mut names = Vec::new();
    let mut has_written = false;
    let mut is_local = false;
    let mut at = 0;

    while let Some(token) = tokens.get(at) {
        let behind = &tokens[at + 1..];
        match token {
            LuaToken::Word(b"call" | b"pcall") => {
                let Some(args) = arguments(behind) else { return false };
                let Some(command) = args.first().and_then(|word| command_of(word)) else { return false };
                let needs_other_nodes = |command: &Command| counts_subscribers(command) || command.uses_all_slots();
                if has_written && (!has_declared_keys(command, &args, &names) || command.is_some_and(needs_other_nodes))
                {
                    return false;
                }
                has_written |= command.is_none_or(Command::may_write);
            }
            LuaToken::Word(b"local") => {
                is_local = true;
                let listed =
                    behind.iter().take_while(|token| matches!(token, LuaToken::Word(_) | LuaToken::Sign(b',')));
                names.retain(|known| !listed.clone().any(|token| *token == LuaToken::Word(known)));
                names.extend(named(behind));
            }
            LuaToken::Word(name)
                if behind.first() == Some(&LuaToken::Sign(b'=')) && behind.get(1) != Some(&LuaToken::Sign(b'=')) =>
            {
                let is_declared = std::mem::take(&mut is_local);
                // An assigned variable no longer refers to a declared key.
                if !is_declared {
                    let is_one_of_many = at > 0 && tokens[at - 1] == LuaToken::Sign(b',');
                    names.retain(|known| !is_one_of_many && known != name);
                }
            }
            _ => {}
        }
        at += 1;
    }
    true
}

/// Returns the tokens of each argument of a call, or `None` if `tokens` does not start with a parenthesized argument
/// list.
fn arguments<'t, 'a>(tokens: &'t [LuaToken<'a>]) -> Option<Vec<&'t [LuaToken<'a>]>> {
    let inner = tokens.strip_prefix(&[LuaToken::Sign(b'(')])?;
    let mut depth = 0;
    let mut start = 0;
    let mut args = Vec::new();

    for (at, token) in inner.iter().enumerate() {
        match token {
            LuaToken::Sign(b'(' | b'[' | b'{') => depth += 1,
            LuaToken::Sign(b')') if depth == 0 => {
                args.push(&inner[start..at]);
                return Some(args);
            }
            LuaToken::Sign(b')' | b']' | b'}') => depth -= 1,
            LuaToken::Sign(b',') if depth == 0 => {
                args.push(&inner[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    None
}

/// Looks up the command named by a string literal. Returns `None` if `word` is not a single literal, and `Some(None)`
/// for an unknown command, which cannot run.
fn command_of(word: &[LuaToken<'_>]) -> Option<Option<&'static Command>> {
    match word {
        [LuaToken::Quote(name)] => Some(command::lookup(name)),
        _ => None,
    }
}

/// Returns `true` if the command may have to wait for other nodes to count their subscribers.
fn counts_subscribers(command: &Command) -> bool {
    matches!(command.name, "publish" | "spublish" | "pubsub")
}

fn has_declared_keys(command: Option<&'static Command>, args: &[&[LuaToken<'_>]], names: &[&[u8]]) -> bool {
    let Some(command) = command else { return true };
    // `unpack` expands to an unknown number of arguments.
    let is_counted = !args.iter().any(|word| word.contains(&LuaToken::Word(b"unpack")));
    command.keys.iter().all(|spec| {
        let first = usize::from(spec.first);
        let end = match usize::try_from(spec.last) {
            Ok(last) => first + last + 1,
            Err(_) if is_counted => (args.len() + 1).saturating_sub(usize::from(spec.last.unsigned_abs())),
            Err(_) => return false,
        };
        let places = (first..end).step_by(usize::from(spec.step));
        spec.find == Find::Range
            && places.into_iter().all(|at| args.get(at).is_none_or(|word| is_declared(word, names)))
    })
}

fn is_declared(word: &[LuaToken<'_>], names: &[&[u8]]) -> bool {
    match word {
        [LuaToken::Word(name)] => names.contains(name),
        [LuaToken::Word(b"KEYS"), LuaToken::Sign(b'['), _, LuaToken::Sign(b']')] => true,
        _ => false,
    }
}

/// Returns the variables that a statement such as `local a, b = KEYS[1], KEYS[2]` binds to declared keys.
fn named<'a>(tokens: &[LuaToken<'a>]) -> Vec<&'a [u8]> {
    let Some(end) = tokens.iter().position(|token| *token == LuaToken::Sign(b'=')) else { return Vec::new() };
    let names = &tokens[..end];
    let mut values = &tokens[end + 1..];

    let mut found = Vec::new();
    for name in names.iter().filter(|token| **token != LuaToken::Sign(b',')) {
        let LuaToken::Word(name) = name else { break };
        let Some((value, rest)) = values.split_at_checked(4) else { break };
        let is_continuation = !matches!(
            rest.first(),
            Some(LuaToken::Sign(b'.' | b':' | b'[' | b'(')) | Some(LuaToken::Word(b"or" | b"and"))
        );
        if !is_declared(value, &[]) || !is_continuation {
            break;
        }
        found.push(*name);
        match rest.split_first() {
            Some((LuaToken::Sign(b','), rest)) => values = rest,
            _ => break,
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_after_first_write_must_be_declared() {
        for text in [
            "return redis.call('INCR', KEYS[1])",
            "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('DEL', KEYS[2], KEYS[3])",
            "local key = KEYS[1] redis.call('SET', key, 1) redis.call('EXPIRE', key, ARGV[1])",
            "local a, b = KEYS[1], KEYS[2] redis.call('SET', a, 1) redis.call('SET', b, 1)",
            "local id = redis.call('GET', KEYS[1]) return redis.call('HSET', 'user:' .. id, 'f', 1)",
            "redis.call('SET', KEYS[1], 1) return redis.call('TIME')",
            "redis.call('ZADD', KEYS[1], unpack(ARGV)) redis.call('EXPIRE', KEYS[1], 10)",
        ] {
            assert!(names_its_keys(text.as_bytes()), "{text}");
        }
        for text in [
            "local q = redis.call('ZPOPMIN', KEYS[1])[1] return redis.call('LPUSH', 'queue:' .. q, 'job')",
            "redis.call('INCR', KEYS[1]) return redis.call('INCR', ARGV[1])",
            "local key = KEYS[1] redis.call('INCR', key) key = ARGV[1] return redis.call('INCR', key)",
            "local key = KEYS[1] .. ':n' redis.call('INCR', KEYS[1]) return redis.call('INCR', key)",
            "local call = redis.call call('INCR', KEYS[1]) return call('INCR', ARGV[1])",
            "redis.call('INCR', KEYS[1]) return redis.call('DEL', unpack(KEYS))",
            "redis.call(ARGV[1], KEYS[1])",
            "redis.call('DEL', KEYS[1]) return redis.call('PUBLISH', 'released', 1)",
            "local a, b = KEYS[1], KEYS[2] redis.call('INCR', a) a, b = 1, 2 return redis.call('INCR', a)",
            "local a = KEYS[1] redis.call('INCR', a) local a = ARGV[1] return redis.call('INCR', a)",
        ] {
            assert!(!names_its_keys(text.as_bytes()), "{text}");
        }
        for text in ["redis.call", "redis.call(", "local", "local x =", "local x = KEYS[", "call('SET', KEYS[1"] {
            names_its_keys(text.as_bytes());
        }
    }
}
