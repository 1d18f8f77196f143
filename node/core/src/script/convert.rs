//! Conversion of Lua values to RESP replies, following Redis's rules.

use dcache_lua::error::reply_error;
use dcache_lua::heap;
use dcache_protocol::resp::reply::{Reply, Version};
use mlua::{Lua, Result, Table, Value};

/// Maximum nesting depth of tables in a script's reply.
const DEPTH_MAX: usize = 1000;

/// Maximum size of a script's reply.
const REPLY_BYTES_MAX: usize = 512 << 20;

/// Number of leading array items that are buffered while the array's length is counted.
const ITEMS_KEPT: usize = 32;

/// The names of the fields that give a table a special meaning. Creating a Lua string costs a protected call, so each
/// state does it once.
pub(super) struct ReplyFields {
    names: [Value; 7],
    /// The state, which is charged for a large reply.
    lua: Lua,
}

impl ReplyFields {
    pub fn new(lua: &Lua) -> Result<ReplyFields> {
        let names = lua.convert(["err", "ok", "double", "map", "set", "big_number", "verbatim_string"])?;
        Ok(ReplyFields { names, lua: lua.clone() })
    }
}

/// Creates the table `{err = text}`.
pub(super) fn error_table(lua: &Lua, text: &[u8]) -> Result<Value> {
    let table = lua.create_table()?;
    table.raw_set("err", lua.create_string(text)?)?;
    Ok(Value::Table(table))
}

/// Appends a script's result as a reply. `own` is the RESP version that the script selected, which determines how
/// booleans are encoded.
pub(super) fn to_reply(value: &Value, own: Version, fields: &ReplyFields, reply: &mut Reply<'_>) -> Result<()> {
    write(value, own, fields, reply, 0)
}

/// Replaces CR and LF with spaces, so that the text fits in a simple string or error.
fn in_line(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte }).collect()
}

pub(super) fn write_error(text: &[u8], reply: &mut Reply<'_>) {
    let mut line = vec![b'-'];
    line.extend(in_line(text));
    line.extend_from_slice(b"\r\n");
    reply.raw(&line);
}

/// Converts like a C cast on x86-64: an out-of-range value becomes `i64::MIN`.
fn truncated(number: f64) -> i64 {
    const TOO_MUCH: f64 = 9_223_372_036_854_775_808.0;
    if (-TOO_MUCH..TOO_MUCH).contains(&number) { number as i64 } else { i64::MIN }
}

fn write(value: &Value, own: Version, fields: &ReplyFields, reply: &mut Reply<'_>, depth: usize) -> Result<()> {
    if depth > DEPTH_MAX {
        write_error(b"ERR reached lua stack limit", reply);
        return Ok(());
    }
    if reply.buffered() > REPLY_BYTES_MAX || !heap::reserve_output(&fields.lua, reply.buffered()) {
        return Err(reply_error("ERR the script's reply is too large"));
    }
    match value {
        Value::String(text) => reply.bulk(&text.as_bytes()[..]),
        Value::Integer(number) => reply.integer(*number),
        Value::Number(number) => reply.integer(truncated(*number)),
        Value::Boolean(is) if own == Version::Resp3 && reply.version() == Version::Resp3 => reply.boolean(*is),
        Value::Boolean(true) => reply.integer(1),
        Value::Table(table) => return write_table(table, own, fields, reply, depth),
        _ => reply.null(),
    }
    Ok(())
}

fn write_table(table: &Table, own: Version, fields: &ReplyFields, reply: &mut Reply<'_>, depth: usize) -> Result<()> {
    let [err, ok, double, map, set, big_number, verbatim_string] = &fields.names;
    if let Value::String(text) = table.raw_get::<Value>(err)? {
        write_error(&text.as_bytes(), reply);
        return Ok(());
    }

    if let Value::String(text) = table.raw_get::<Value>(ok)? {
        let mut line = vec![b'+'];
        line.extend(in_line(&text.as_bytes()));
        line.extend_from_slice(b"\r\n");
        reply.raw(&line);
        return Ok(());
    }

    match table.raw_get::<Value>(double)? {
        Value::Number(number) => {
            reply.double(number);
            return Ok(());
        }
        Value::Integer(number) => {
            reply.double(number as f64);
            return Ok(());
        }
        _ => {}
    }

    if let Value::Table(map) = table.raw_get::<Value>(map)? {
        reply.map(map.pairs::<Value, Value>().count());
        for pair in map.pairs::<Value, Value>() {
            let (key, value) = pair?;
            write(&key, own, fields, reply, depth + 1)?;
            write(&value, own, fields, reply, depth + 1)?;
        }
        return Ok(());
    }

    if let Value::Table(set) = table.raw_get::<Value>(set)? {
        reply.set(set.pairs::<Value, Value>().count());
        return set.pairs::<Value, Value>().try_for_each(|pair| write(&pair?.0, own, fields, reply, depth + 1));
    }

    if let Value::String(digits) = table.raw_get::<Value>(big_number)? {
        let digits = in_line(&digits.as_bytes());
        reply.big_number(&String::from_utf8_lossy(&digits));
        return Ok(());
    }

    if let Value::Table(verbatim) = table.raw_get::<Value>(verbatim_string)?
        && let (Value::String(format), Value::String(text)) =
            (verbatim.raw_get::<Value>("format")?, verbatim.raw_get::<Value>("string")?)
    {
        write_verbatim(&format.as_bytes(), &text.as_bytes(), reply);
        return Ok(());
    }

    // Buffer only the first items while counting. A table can contain itself, and every level of recursion would hold
    // its own buffer.
    let mut first = Vec::new();
    let mut count = 0;
    loop {
        let value: Value = table.raw_get(count + 1)?;
        if value.is_nil() {
            break;
        }
        count += 1;
        if count <= ITEMS_KEPT {
            first.push(value);
        }
    }
    reply.array(count);
    first.iter().try_for_each(|value| write(value, own, fields, reply, depth + 1))?;
    (ITEMS_KEPT + 1..=count).try_for_each(|index| write(&table.raw_get::<Value>(index)?, own, fields, reply, depth + 1))
}

fn write_verbatim(format: &[u8], text: &[u8], reply: &mut Reply<'_>) {
    if reply.version() == Version::Resp2 {
        return reply.bulk(text);
    }
    let mut padded = [b' '; 3];
    for (place, byte) in padded.iter_mut().zip(format) {
        *place = *byte;
    }
    let mut bytes = format!("={}\r\n", text.len() + 4).into_bytes();
    bytes.extend_from_slice(&padded);
    bytes.push(b':');
    bytes.extend_from_slice(text);
    bytes.extend_from_slice(b"\r\n");
    reply.raw(&bytes);
}
