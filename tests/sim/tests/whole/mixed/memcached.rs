//! Units in memcached's text protocol.
//!
//! A storage command has its data as the last argument and omits the length.

use dcache_protocol::resp::value::Value;

const STORAGE_COMMANDS: [&str; 6] = ["set", "add", "replace", "append", "prepend", "cas"];

/// The position of the data's length among the words of a storage command.
const LENGTH_AT: usize = 4;

/// The position of the token among the words of `cas`.
pub const TOKEN_AT: usize = 4;

/// The model's stand-ins for a token, which differs from server to server.
pub const CURRENT_TOKEN: &str = "current";
pub const OUTDATED_TOKEN: &str = "0";

/// The error of a command that has run. Any other `SERVER_ERROR` reports a failure of the cluster.
const WRONG_TYPE: &str = "the key holds a Redis value";

pub fn is_read(command: &[String]) -> bool {
    matches!(&*command[0], "get" | "gets")
}

pub fn encode(command: &[String]) -> Vec<u8> {
    let mut words = command.to_vec();
    if !STORAGE_COMMANDS.contains(&&*command[0]) {
        return format!("{}\r\n", words.join(" ")).into_bytes();
    }

    let data = words.pop().expect("a storage command has data");
    words.insert(LENGTH_AT, data.len().to_string());
    format!("{}\r\n{data}\r\n", words.join(" ")).into_bytes()
}

/// Converts the response to one command into an array of its lines, or into the error that a Redis client would get.
pub fn parse(response: &[u8]) -> Value {
    let lines = response.split_inclusive(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\r\n").unwrap_or(line));

    match lines.clone().find_map(failure_in) {
        Some(failure) => Value::Error(failure),
        None => Value::Array(lines.map(|line| Value::Bulk(line.to_vec())).collect()),
    }
}

/// Like [`parse`], for a pipeline of `count` commands. If there are several, each response must have one line.
pub fn parse_each(responses: &[u8], count: usize) -> Vec<Value> {
    match count {
        1 => vec![parse(responses)],
        _ => responses.split_inclusive(|byte| *byte == b'\n').map(parse).collect(),
    }
}

/// Returns the CAS ID in the reply to `gets`, if it is a hit.
pub fn cas_id(reply: &Value) -> Option<String> {
    let header = std::str::from_utf8(reply.as_slice()?.first()?.as_bytes()?).ok()?;
    header.strip_prefix("VALUE ")?.split(' ').nth(3).map(String::from)
}

/// Removes the CAS IDs from the reply to `gets`.
pub fn remove_cas_ids(reply: &mut Value) {
    let Value::Array(lines) = reply else { return };
    for line in lines.iter_mut().step_by(2) {
        if let Value::Bulk(header) = line
            && header.starts_with(b"VALUE ")
        {
            header.truncate(header.iter().rposition(|byte| *byte == b' ').unwrap_or(0));
        }
    }
}

/// Returns whether a command with this reply has given its key a new CAS ID.
pub fn has_stored(reply: &Value) -> bool {
    let first_line = reply.as_slice().and_then(|lines| lines.first()?.as_bytes()).unwrap_or_default();
    first_line == b"STORED" || first_line.first().is_some_and(u8::is_ascii_digit)
}

fn failure_in(line: &[u8]) -> Option<String> {
    let line = std::str::from_utf8(line).ok()?;
    match line.strip_prefix("SERVER_ERROR ")? {
        error if error.starts_with(WRONG_TYPE) => None,
        error if error.starts_with("out of memory") => Some(format!("OOM {error}")),
        error => Some(error.into()),
    }
}
