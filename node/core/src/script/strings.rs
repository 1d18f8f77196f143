//! Interruptible replacements for `string.find`, `match`, `gmatch`, `gsub` and `rep`.
//!
//! They return the same results as in Lua 5.1, but a script can be aborted while they run. The matcher is in
//! `pattern.rs`.

use crate::script::machine::{NO_MEMORY, ScriptHost};
use dcache_lua::error::{argument_error, error_at};
use dcache_lua::heap;
use dcache_lua::pattern::{Capture, Matcher, PatternError, is_plain, whole};
use memchr::memmem;
use mlua::{Lua, LuaString, MultiValue, Result, Table, Value};
use std::cell::Cell;
use std::rc::Rc;

/// Maximum length of a result, which is that of a string value.
const RESULT_BYTES_MAX: usize = 512 << 20;

/// Length up to which a partial result is not charged while a callback runs.
const UNCOUNTED_BYTES: usize = 4 << 10;

/// Installs the replacements in the `string` table.
pub(super) fn install(lua: &Lua, host: &Rc<ScriptHost>) -> Result<()> {
    let string: Table = lua.globals().get("string")?;
    let set = |name: &str, run: fn(&Lua, &Rc<ScriptHost>, &MultiValue) -> Result<MultiValue>| {
        let host = Rc::clone(host);
        string.raw_set(name, lua.create_function(move |lua, args: MultiValue| run(lua, &host, &args))?)
    };
    set("find", |lua, host, args| find(lua, host, args, true))?;
    set("match", |lua, host, args| find(lua, host, args, false))?;
    set("gmatch", each_match)?;
    set("gfind", each_match)?;
    set("gsub", replace)?;
    set("rep", |lua, _, args| repeat(lua, args))
}

fn text_of(lua: &Lua, args: &MultiValue, index: usize, function: &str) -> Result<LuaString> {
    let value = args.get(index);
    if let Some(Value::String(text)) = value {
        return Ok(text.clone());
    }
    match lua.coerce_string(value.cloned().unwrap_or(Value::Nil))? {
        Some(text) => Ok(text),
        None => {
            let got = value.map_or("no value", Value::type_name);
            Err(argument_error(lua, index + 1, function, &format!("string expected, got {got}")))
        }
    }
}

/// Returns an integer argument, or `None` if it is absent or nil.
fn integer_of(lua: &Lua, args: &MultiValue, index: usize, function: &str) -> Result<Option<i64>> {
    match args.get(index) {
        None | Some(Value::Nil) => Ok(None),
        Some(Value::Integer(number)) => Ok(Some(*number)),
        Some(value) => match lua.coerce_number(value.clone())? {
            // Out-of-range values saturate.
            Some(number) => Ok(Some(number as i64)),
            None => {
                let text = format!("number expected, got {}", value.type_name());
                Err(argument_error(lua, index + 1, function, &text))
            }
        },
    }
}

fn explained(lua: &Lua, failure: PatternError) -> mlua::Error {
    match failure {
        PatternError::Pattern(text) => error_at(lua, text),
        PatternError::Ended(error) => error,
    }
}

fn value_of(lua: &Lua, capture: Capture<'_>) -> Result<Value> {
    Ok(match capture {
        Capture::Text(text) => Value::String(lua.create_string(text)?),
        Capture::Position(at) => Value::Number(at as f64),
    })
}

/// Returns all captures of a match. If there are none and `or_whole` is set, returns the whole match.
fn captures(lua: &Lua, matcher: &Matcher<'_>, at: std::ops::Range<usize>, or_whole: bool) -> Result<Vec<Value>> {
    let count = matcher.captures().max(usize::from(or_whole));
    let value = |index| value_of(lua, matcher.capture(index, at.clone()).map_err(|failure| explained(lua, failure))?);
    (0..count).map(value).collect()
}

fn find(lua: &Lua, host: &Rc<ScriptHost>, args: &MultiValue, is_find: bool) -> Result<MultiValue> {
    let name = if is_find { "find" } else { "match" };
    let text = text_of(lua, args, 0, name)?;
    let pattern = text_of(lua, args, 1, name)?;
    let text = text.as_bytes();
    let pattern = pattern.as_bytes();
    let start = match integer_of(lua, args, 2, name)?.unwrap_or(1) {
        // A negative index counts from the end.
        from @ ..0 => text.len().saturating_sub(usize::try_from(from.unsigned_abs()).unwrap_or(usize::MAX)),
        from => usize::try_from(from - 1).unwrap_or(0).min(text.len()),
    };

    let wants_plain = || args.get(3).is_some_and(|plain| !matches!(plain, Value::Nil | Value::Boolean(false)));
    if is_find && (wants_plain() || is_plain(whole(&pattern))) {
        let found = memmem::find(&text[start..], &pattern).map(|at| start + at);
        let place = found.map(|at| [at + 1, at + pattern.len()].map(|place| Value::Number(place as f64)));
        return Ok(place.map_or_else(|| MultiValue::from_vec(vec![Value::Nil]), |place| place.into_iter().collect()));
    }

    let pattern = whole(&pattern);
    let (is_anchored, pattern) = pattern.strip_prefix(b"^").map_or((false, pattern), |rest| (true, rest));
    let check = || host.check(lua);
    let mut matcher = Matcher::new(&text, pattern, &check);

    for at in start..=text.len() {
        if let Some(end) = matcher.match_at(at).map_err(|failure| explained(lua, failure))? {
            let place = if is_find { vec![Value::Number((at + 1) as f64), Value::Number(end as f64)] } else { vec![] };
            return Ok(place.into_iter().chain(captures(lua, &matcher, at..end, !is_find)?).collect());
        }
        if is_anchored {
            break;
        }
    }
    Ok(MultiValue::from_vec(vec![Value::Nil]))
}

fn each_match(lua: &Lua, host: &Rc<ScriptHost>, args: &MultiValue) -> Result<MultiValue> {
    let text = text_of(lua, args, 0, "gmatch")?;
    let pattern = text_of(lua, args, 1, "gmatch")?;
    let host = Rc::clone(host);
    let next = Cell::new(0);

    let next_match = lua.create_function(move |lua, _: MultiValue| {
        let text = text.as_bytes();
        let pattern = pattern.as_bytes();
        let check = || host.check(lua);
        let mut matcher = Matcher::new(&text, whole(&pattern), &check);
        for at in next.get()..=text.len() {
            if let Some(end) = matcher.match_at(at).map_err(|failure| explained(lua, failure))? {
                next.set(if end == at { end + 1 } else { end });
                return Ok(captures(lua, &matcher, at..end, true)?.into_iter().collect());
            }
        }
        next.set(text.len() + 1);
        Ok(MultiValue::new())
    })?;
    Ok(MultiValue::from_vec(vec![Value::Function(next_match)]))
}

fn replace(lua: &Lua, host: &Rc<ScriptHost>, args: &MultiValue) -> Result<MultiValue> {
    let text = text_of(lua, args, 0, "gsub")?;
    let pattern = text_of(lua, args, 1, "gsub")?;
    let by = args.get(2).cloned().unwrap_or(Value::Nil);
    let template = match &by {
        Value::String(_) | Value::Integer(_) | Value::Number(_) => Some(text_of(lua, args, 2, "gsub")?),
        Value::Function(_) | Value::Table(_) => None,
        _ => return Err(argument_error(lua, 3, "gsub", "string/function/table expected")),
    };

    let text = text.as_bytes();
    let pattern = pattern.as_bytes();
    let most = integer_of(lua, args, 3, "gsub")?.map_or(usize::MAX, |most| usize::try_from(most).unwrap_or(0));
    let pattern = whole(&pattern);
    let (is_anchored, pattern) = pattern.strip_prefix(b"^").map_or((false, pattern), |rest| (true, rest));
    let check = || host.check(lua);
    let mut matcher = Matcher::new(&text, pattern, &check);

    let mut out = Vec::new();
    let mut at = 0;
    let mut count = 0;
    while count < most {
        let end = matcher.match_at(at).map_err(|failure| explained(lua, failure))?;
        if let Some(end) = end {
            count += 1;
            match &template {
                Some(template) => fill(lua, &matcher, &template.as_bytes(), at..end, &mut out)?,
                None => {
                    // The callback may build results of its own, even by calling this function again.
                    let _held = (out.len() > UNCOUNTED_BYTES).then(|| heap::hold_output(lua, out.len())).transpose()?;
                    let made = match &by {
                        Value::Table(table) => {
                            let key = captures(lua, &matcher, at..end, true)?.swap_remove(0);
                            table.get::<Value>(key)?
                        }
                        Value::Function(make) => {
                            make.call::<Value>(MultiValue::from_vec(captures(lua, &matcher, at..end, true)?))?
                        }
                        _ => Value::Nil,
                    };
                    match made {
                        Value::Nil | Value::Boolean(false) => out.extend_from_slice(&text[at..end]),
                        Value::String(made) => out.extend_from_slice(&made.as_bytes()),
                        made => match lua.coerce_string(made.clone())? {
                            Some(made) => out.extend_from_slice(&made.as_bytes()),
                            None => {
                                let text = format!("invalid replacement value (a {})", made.type_name());
                                return Err(error_at(lua, &text));
                            }
                        },
                    }
                }
            }
            reserve(lua, out.len())?;
        }
        match end {
            Some(end) if end > at => at = end,
            _ if at < text.len() => {
                out.push(text[at]);
                at += 1;
            }
            _ => break,
        }
        if is_anchored {
            break;
        }
    }
    out.extend_from_slice(&text[at..]);
    Ok(MultiValue::from_vec(vec![Value::String(lua.create_string(out)?), Value::Number(count as f64)]))
}

/// Appends a replacement string, expanding `%1` to `%9` to captures and `%0` to the whole match.
fn fill(
    lua: &Lua,
    matcher: &Matcher<'_>,
    template: &[u8],
    at: std::ops::Range<usize>,
    out: &mut Vec<u8>,
) -> Result<()> {
    let mut rest = template.iter().copied();
    while let Some(byte) = rest.next() {
        if byte != b'%' {
            out.push(byte);
            continue;
        }
        let digit = rest.next().unwrap_or(0);
        let capture = match digit {
            b'0' => Ok(Capture::Text(matcher.text_at(at.clone()))),
            b'1'..=b'9' => matcher.capture(usize::from(digit - b'1'), at.clone()),
            other => {
                out.push(other);
                continue;
            }
        };
        match capture.map_err(|failure| explained(lua, failure))? {
            Capture::Text(text) => {
                reserve(lua, out.len() + text.len())?;
                out.extend_from_slice(text);
            }
            Capture::Position(at) => out.extend_from_slice(at.to_string().as_bytes()),
        }
    }
    Ok(())
}

fn repeat(lua: &Lua, args: &MultiValue) -> Result<MultiValue> {
    let text = text_of(lua, args, 0, "rep")?;
    let Some(count) = integer_of(lua, args, 1, "rep")? else {
        let got = args.get(1).map_or("no value", Value::type_name);
        return Err(argument_error(lua, 2, "rep", &format!("number expected, got {got}")));
    };
    let text = text.as_bytes();
    let count = usize::try_from(count).unwrap_or(0);
    reserve(lua, text.len().saturating_mul(count))?;
    let repeated = if text.is_empty() { Vec::new() } else { text.repeat(count) };
    Ok(MultiValue::from_vec(vec![Value::String(lua.create_string(repeated)?)]))
}

/// Fails if there is no memory for a result of `bytes`.
fn reserve(lua: &Lua, bytes: usize) -> Result<()> {
    if bytes <= RESULT_BYTES_MAX && heap::reserve_output(lua, bytes) { Ok(()) } else { Err(error_at(lua, NO_MEMORY)) }
}
