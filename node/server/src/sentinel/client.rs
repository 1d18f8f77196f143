//! The `CLIENT`, `COMMAND` and `ACL` commands of the Sentinel port.
//!
//! Libraries send the same handshake to a Sentinel as to a server, and some give up after any error. The port has no keys
//! and evicts no clients, so options such as `CLIENT TRACKING` are valid and have nothing to do.

use super::session::word;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::user::DEFAULT_USER;
use std::net::SocketAddr;

/// The name and arity of each command of the port.
pub const COMMANDS: [(&str, i64); 14] = [
    ("acl", -2),
    ("auth", -2),
    ("client", -2),
    ("command", -1),
    ("hello", -1),
    ("info", -1),
    ("ping", -1),
    ("psubscribe", -2),
    ("punsubscribe", -1),
    ("quit", -1),
    ("role", 1),
    ("sentinel", -2),
    ("subscribe", -2),
    ("unsubscribe", -1),
];

const SYNTAX_ERROR: &str = "ERR syntax error";

/// The identity of a connection.
pub struct Client {
    /// A number that is unique among the connections of this port.
    pub id: i64,
    pub remote: SocketAddr,
    local: SocketAddr,
    pub user: String,
    name: Vec<u8>,
}

impl Client {
    pub fn new(id: i64, remote: SocketAddr, local: SocketAddr) -> Client {
        Client { id, remote, local, user: DEFAULT_USER.into(), name: Vec::new() }
    }

    pub fn set_name(&mut self, name: &[u8]) -> Result<(), String> {
        if !name.iter().all(u8::is_ascii_graphic) {
            return Err("ERR Client names cannot contain spaces, newlines or special characters.".into());
        }

        self.name = name.to_vec();
        Ok(())
    }

    /// Runs a subcommand of `CLIENT`.
    pub fn run(&mut self, subcommand: &str, args: &[&[u8]], reply: &mut Reply<'_>) -> Result<(), String> {
        match (subcommand, args) {
            ("id", []) => reply.integer(self.id),
            ("info", []) => reply.verbatim("txt", &self.info(reply.version())),
            ("setname", [name]) => self.set_name(name).map(|()| reply.ok())?,
            ("getname", []) if self.name.is_empty() => reply.null(),
            ("getname", []) => reply.bulk(&self.name),
            ("setinfo", [_, _]) | ("capa", [_, ..]) => reply.ok(),
            ("no-evict" | "no-touch", [switch]) => check_choice(switch, ["on", "off"]).map(|()| reply.ok())?,
            ("caching", [switch]) => check_choice(switch, ["yes", "no"]).map(|()| reply.ok())?,
            ("tracking", [switch, options @ ..]) => {
                check_choice(switch, ["on", "off"])?;
                check_tracking_options(options)?;
                reply.ok();
            }
            _ => return Err(unknown_subcommand(subcommand)),
        }

        Ok(())
    }

    fn info(&self, version: Version) -> String {
        let Client { id, remote, local, user, .. } = self;
        let name = String::from_utf8_lossy(&self.name);
        let resp = version.number();

        format!(
            "id={id} addr={remote} laddr={local} name={name} flags=N db=0 cmd=client|info user={user} resp={resp}\n"
        )
    }
}

/// Runs `COMMAND`, which describes the commands of this port.
pub fn command(args: &[&[u8]], reply: &mut Reply<'_>) -> Result<(), String> {
    let subcommand = args.first().map_or("info".into(), |subcommand| word(subcommand));
    let names = args.get(1..).unwrap_or_default();

    match (&*subcommand, names) {
        ("count", []) => reply.integer(COMMANDS.len() as i64),
        ("docs", _) => reply.map(0),
        ("list", []) => {
            reply.array(COMMANDS.len());
            for (name, _) in COMMANDS {
                reply.bulk(name);
            }
        }
        ("info", []) => {
            reply.array(COMMANDS.len());
            for (name, arity) in COMMANDS {
                describe(name, arity, reply);
            }
        }
        ("info", _) => {
            reply.array(names.len());
            for name in names {
                match COMMANDS.iter().find(|(known, _)| name.eq_ignore_ascii_case(known.as_bytes())) {
                    Some((name, arity)) => describe(name, *arity, reply),
                    None => reply.null(),
                }
            }
        }
        _ => return Err(unknown_subcommand(&subcommand)),
    }

    Ok(())
}

pub fn unknown_subcommand(subcommand: &str) -> String {
    format!("ERR unknown subcommand or wrong number of arguments for '{subcommand}'")
}

/// Writes the `COMMAND INFO` entry of a command without keys.
fn describe(name: &str, arity: i64, reply: &mut Reply<'_>) {
    reply.array(10);
    reply.bulk(name);
    reply.integer(arity);
    reply.set(0);

    // The positions of the first and last key, and the step between keys.
    for _ in 0..3 {
        reply.integer(0);
    }

    // The ACL categories, tips, key specs and subcommands.
    for _ in 0..4 {
        reply.set(0);
    }
}

fn check_choice(arg: &[u8], choices: [&str; 2]) -> Result<(), String> {
    if choices.contains(&&*word(arg)) { Ok(()) } else { Err(SYNTAX_ERROR.into()) }
}

fn check_tracking_options(mut options: &[&[u8]]) -> Result<(), String> {
    while let [option, rest @ ..] = options {
        options = match (&*word(option), rest) {
            ("redirect" | "prefix", [_, rest @ ..]) | ("bcast" | "optin" | "optout" | "noloop", rest) => rest,
            _ => return Err(SYNTAX_ERROR.into()),
        };
    }
    Ok(())
}
