//! The `redis` table that is exposed to scripts.
//!
//! Its functions raise errors as [`Raised`]. The prelude converts these into the values that Lua code sees: a table
//! with an `err` field, or a string with a source position.

use super::cache::sum_of;
use super::machine::{NO_ARGUMENT, ScriptHost};
use super::{convert, stack};
use dcache_lua::error::{Raised, reply_error};
use dcache_protocol::resp::reply::Version;
use mlua::{Error, Lua, MultiValue, Result, Table, Value};
use std::rc::Rc;

/// Maximum length of a `redis.log` message. Redis has the same limit.
const LOG_BYTES_MAX: usize = 1024;

/// Converts a library error into the value that Lua code sees.
pub(super) fn revealed(lua: &Lua, error: &Error) -> Result<Value> {
    match raised_of(error) {
        Some(Raised::Reply(text)) => convert::error_table(lua, text),
        Some(Raised::Text(text)) => Ok(Value::String(lua.create_string(text)?)),
        None => {
            let text = match error {
                Error::CallbackError { cause, .. } => cause.to_string(),
                other => other.to_string(),
            };
            Ok(Value::String(lua.create_string(text)?))
        }
    }
}

fn raised_of(error: &Error) -> Option<&Raised> {
    match error {
        Error::ExternalError(inner) => inner.downcast_ref::<Raised>(),
        Error::CallbackError { cause, .. } | Error::WithContext { cause, .. } => raised_of(cause),
        _ => None,
    }
}

fn number_of(value: Option<&Value>) -> Option<f64> {
    match value? {
        Value::Integer(number) => Some(*number as f64),
        Value::Number(number) => Some(*number),
        Value::String(text) => text.to_str().ok()?.trim().parse().ok(),
        _ => None,
    }
}

pub(super) fn text_of(value: &Value) -> Option<Vec<u8>> {
    match value {
        Value::String(text) => Some(text.as_bytes().to_vec()),
        Value::Integer(number) => Some(number.to_string().into_bytes()),
        Value::Number(number) => Some(dcache_lua::format::general(*number, 14).into_bytes()),
        _ => None,
    }
}

/// Builds `{ok = text}` or `{err = text}` for `redis.status_reply` and `redis.error_reply`.
fn single(lua: &Lua, args: &MultiValue, field: &str) -> Result<Value> {
    let table = lua.create_table()?;
    match (args.len(), args.front()) {
        (1, Some(Value::String(text))) => {
            let bytes = text.as_bytes().to_vec();
            let bytes = if field == "err" { coded(bytes) } else { bytes };
            table.raw_set(field, lua.create_string(bytes)?)?;
        }
        _ => return convert::error_table(lua, b"ERR wrong number or type of arguments"),
    }
    Ok(Value::Table(table))
}

/// Strips a leading `-` from an error message, and prefixes `ERR` if it has no error code.
fn coded(text: Vec<u8>) -> Vec<u8> {
    match text.strip_prefix(b"-") {
        _ if text.is_empty() => b"ERR ".to_vec(),
        Some(rest) if rest.contains(&b' ') => rest.to_vec(),
        Some(rest) => [b"ERR ", rest].concat(),
        None if text.contains(&b' ') => text,
        None => [b"ERR ", &text[..]].concat(),
    }
}

/// Creates the `os` table, which contains only `clock`, as in Valkey.
pub(super) fn os(lua: &Lua, host: &Rc<ScriptHost>) -> Result<Table> {
    let os = lua.create_table()?;
    let host = Rc::clone(host);
    os.raw_set("clock", lua.create_function(move |_, _: MultiValue| Ok(host.node.uptime().as_secs_f64()))?)?;
    Ok(os)
}

/// Creates the `redis` table.
pub(super) fn redis(lua: &Lua, host: &Rc<ScriptHost>) -> Result<Table> {
    let redis = lua.create_table()?;
    let set = |name: &str, run: fn(&Lua, &ScriptHost, &MultiValue) -> Result<Value>| {
        let host = Rc::clone(host);
        // These functions return no value, which differs from returning nil.
        if matches!(name, "log" | "setresp" | "set_repl" | "debug") {
            let silent = move |lua: &Lua, args: MultiValue| run(lua, &host, &args).map(|_| ());
            return redis.raw_set(name, lua.create_function(silent)?);
        }
        redis.raw_set(name, lua.create_function(move |lua, args: MultiValue| run(lua, &host, &args))?)
    };

    redis.raw_set("call", stack::call_function(lua, false)?)?;
    redis.raw_set("pcall", stack::call_function(lua, true)?)?;

    set("error_reply", |lua, _, args| single(lua, args, "err"))?;
    set("status_reply", |lua, _, args| single(lua, args, "ok"))?;
    set("sha1hex", |lua, _, args| match (args.len(), args.front()) {
        (1, Some(value)) => {
            let text = text_of(value).unwrap_or_default();
            Ok(Value::String(lua.create_string(sum_of(&text))?))
        }
        _ => Err(reply_error("ERR wrong number of arguments")),
    })?;

    set("log", |_, host, args| {
        if args.len() < 2 {
            return Err(reply_error("ERR redis.log() requires two arguments or more."));
        }
        let Some(level) = number_of(args.front()) else {
            return Err(reply_error("ERR First argument must be a number (log level)."));
        };
        if !(0.0..4.0).contains(&level) {
            return Err(reply_error("ERR Invalid debug level."));
        }

        let argv: Vec<Vec<u8>> = args.iter().skip(1).filter_map(text_of).collect();
        let mut line = argv.join(&b' ');
        line.truncate(LOG_BYTES_MAX);
        host.log(level as u8, &line);
        Ok(Value::Nil)
    })?;

    set("setresp", |_, host, args| {
        if args.len() != 1 {
            return Err(reply_error("ERR redis.setresp() requires one argument."));
        }
        match number_of(args.front()) {
            Some(2.0) => host.set_version(Version::Resp2),
            Some(3.0) => host.set_version(Version::Resp3),
            _ => return Err(reply_error("ERR RESP version must be 2 or 3.")),
        }
        Ok(Value::Nil)
    })?;
    set("set_repl", |_, _, args| {
        if args.len() != 1 {
            return Err(reply_error("ERR redis.set_repl() requires two arguments."));
        }
        match number_of(args.front()) {
            Some(flags) if (0.0..4.0).contains(&flags) => Ok(Value::Nil),
            _ => Err(reply_error("ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")),
        }
    })?;
    set("acl_check_cmd", |_, host, args| {
        if args.is_empty() {
            return Err(reply_error(NO_ARGUMENT));
        }
        let Some(words) = args.iter().map(text_of).collect::<Option<Vec<_>>>() else {
            return Err(reply_error("ERR redis.acl_check_cmd() require all arguments to be strings or numbers"));
        };
        let may_call = host.may_call(&words);
        may_call.map(Value::Boolean).ok_or_else(|| reply_error("ERR Invalid command passed to redis.acl_check_cmd()"))
    })?;
    set("breakpoint", |_, _, _| Ok(Value::Boolean(false)))?;
    set("debug", |_, _, _| Ok(Value::Nil))?;
    set("replicate_commands", |_, _, _| Ok(Value::Boolean(true)))?;
    for (name, number) in [
        ("LOG_DEBUG", 0),
        ("LOG_VERBOSE", 1),
        ("LOG_NOTICE", 2),
        ("LOG_WARNING", 3),
        ("REPL_NONE", 0),
        ("REPL_AOF", 1),
        ("REPL_SLAVE", 2),
        ("REPL_REPLICA", 2),
        ("REPL_ALL", 3),
    ] {
        redis.raw_set(name, number)?;
    }
    let version = dcache_protocol::REDIS_VERSION;
    let number = version.split('.').filter_map(|part| part.parse::<i64>().ok()).fold(0, |all, part| all << 8 | part);
    redis.raw_set("REDIS_VERSION", version)?;
    redis.raw_set("REDIS_VERSION_NUM", number)?;
    Ok(redis)
}
