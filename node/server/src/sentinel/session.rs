//! The commands of the Sentinel port, without I/O.
//!
//! See <https://redis.io/docs/latest/develop/reference/sentinel-clients/>.

use super::client::{self, Client};
use super::topology::{Instance, Topology};
use dcache_protocol::glob::{self, Case};
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::user::DEFAULT_USER;
use dcache_protocol::{REDIS_VERSION, VERSION};
use std::collections::BTreeSet;

const SWITCH_CHANNEL: &str = "+switch-master";

/// Limits on a client's subscriptions. Sentinel has about 40 channels.
const SUBSCRIPTIONS_MAX: usize = 256;
const CHANNEL_BYTES_MAX: usize = 256;

const NO_SUCH_MASTER: &str = "ERR No such master with that name";

/// Checks a user name and a password.
pub type LogIn<'a> = &'a mut dyn FnMut(&str, &[u8]) -> bool;

/// The state of one connection.
pub struct Session {
    client: Client,
    pub is_closed: bool,
    is_logged_in: bool,
    version: Version,
    /// The subscribed names, each with whether it is a pattern.
    subscriptions: BTreeSet<(bool, Vec<u8>)>,
    /// The gateway that the client is assumed to use.
    gateway: Option<Instance>,
}

impl Session {
    pub fn new(client: Client, is_logged_in: bool) -> Session {
        Session {
            client,
            is_closed: false,
            is_logged_in,
            version: Version::Resp2,
            subscriptions: BTreeSet::new(),
            gateway: None,
        }
    }

    /// Appends a `+switch-master` message for each subscription, if the client's gateway has changed.
    pub fn notify(&mut self, topology: &Topology, out: &mut Vec<u8>) {
        let Some(new) = topology.gateway_for(self.client.remote.ip()) else { return };
        let Some(old) = self.gateway.replace(new.clone()).filter(|old| old != new) else { return };

        let mut reply = Reply::new(out, self.version);
        for (is_pattern, subscribed) in &self.subscriptions {
            let head: &[&[u8]] = match is_pattern {
                true if glob::matches(subscribed, SWITCH_CHANNEL.as_bytes(), Case::Sensitive) => {
                    &[b"pmessage", subscribed]
                }
                false if subscribed == SWITCH_CHANNEL.as_bytes() => &[b"message"],
                _ => continue,
            };
            for name in &topology.names {
                reply.push(head.len() + 2);
                for part in head {
                    reply.bulk(part);
                }
                reply.bulk(SWITCH_CHANNEL);
                reply.bulk(format!("{name} {} {} {} {}", old.host, old.port, new.host, new.port));
            }
        }
    }

    /// Runs one request and appends its reply.
    pub fn execute(&mut self, args: &[&[u8]], topology: &Topology, log_in: LogIn<'_>, out: &mut Vec<u8>) {
        self.notify(topology, out);
        let [command, args @ ..] = args else { return };
        let mut reply = Reply::new(out, self.version);
        if let Err(error) = self.run(&word(command), args, topology, log_in, &mut reply) {
            reply.error(&error);
        }
    }

    fn run(
        &mut self,
        command: &str,
        args: &[&[u8]],
        topology: &Topology,
        log_in: LogIn<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<(), String> {
        match (command, args) {
            ("auth", [password]) => self.log_in(log_in, DEFAULT_USER.as_bytes(), password).map(|()| reply.ok())?,
            ("auth", [user, password]) => self.log_in(log_in, user, password).map(|()| reply.ok())?,
            ("hello", _) => self.hello(args, log_in, reply)?,
            ("quit", _) => {
                self.is_closed = true;
                reply.ok();
            }
            _ if !self.is_logged_in => return Err("NOAUTH Authentication required.".into()),
            ("ping", [] | [_]) if !self.subscriptions.is_empty() && self.version == Version::Resp2 => {
                strings(reply, &[b"pong", args.first().copied().unwrap_or_default()]);
            }
            ("ping", []) => reply.simple("PONG"),
            ("ping", [message]) => reply.bulk(message),
            ("role", []) => {
                reply.array(2);
                reply.bulk("sentinel");
                strings(reply, &topology.names.iter().map(String::as_bytes).collect::<Vec<_>>());
            }
            ("info", _) => reply.verbatim("txt", &self.info(topology)),
            ("client", [subcommand, args @ ..]) => self.client.run(&word(subcommand), args, reply)?,
            ("command", _) => client::command(args, reply)?,
            ("acl", [subcommand]) if word(subcommand) == "whoami" => reply.bulk(&self.client.user),
            ("acl", [subcommand, ..]) => return Err(client::unknown_subcommand(&word(subcommand))),
            ("sentinel", [subcommand, args @ ..]) => self.sentinel(&word(subcommand), args, topology, reply)?,
            ("subscribe" | "psubscribe", [_, ..]) | ("unsubscribe" | "punsubscribe", _) => {
                self.change_subscriptions(command, args, reply)?;
            }
            _ if client::COMMANDS.iter().any(|(name, _)| *name == command) => {
                return Err(format!("ERR wrong number of arguments for '{command}' command"));
            }
            _ => return Err(format!("ERR unknown command '{command}': the Sentinel port serves no keys")),
        }

        Ok(())
    }

    fn log_in(&mut self, log_in: LogIn<'_>, user: &[u8], password: &[u8]) -> Result<(), String> {
        let user = String::from_utf8_lossy(user);
        if !log_in(&user, password) {
            return Err("WRONGPASS invalid username-password pair or user is disabled.".into());
        }

        self.client.user = user.into_owned();
        self.is_logged_in = true;
        Ok(())
    }

    fn hello(&mut self, args: &[&[u8]], log_in: LogIn<'_>, reply: &mut Reply<'_>) -> Result<(), String> {
        let (version, mut options) = match args {
            [] => (self.version, args),
            [b"2", rest @ ..] => (Version::Resp2, rest),
            [b"3", rest @ ..] => (Version::Resp3, rest),
            _ => return Err("NOPROTO unsupported protocol version".into()),
        };

        while let [option, rest @ ..] = options {
            options = match (&*word(option), rest) {
                ("auth", [user, password, rest @ ..]) => self.log_in(log_in, user, password).map(|()| rest)?,
                ("setname", [name, rest @ ..]) => self.client.set_name(name).map(|()| rest)?,
                (other, _) => return Err(format!("ERR Syntax error in HELLO option '{other}'")),
            };
        }
        if !self.is_logged_in {
            return Err(
                "NOAUTH HELLO must be called with the client already authenticated, or with the AUTH option".into()
            );
        }

        self.version = version;
        reply.set_version(version);

        reply.map(6);
        for text in ["server", "redis", "version", REDIS_VERSION, "proto"] {
            reply.bulk(text);
        }
        reply.integer(version.number().into());
        reply.bulk("id");
        reply.integer(self.client.id);
        for text in ["mode", "sentinel", "modules"] {
            reply.bulk(text);
        }
        reply.array(0);
        Ok(())
    }

    fn sentinel(
        &self,
        subcommand: &str,
        args: &[&[u8]],
        topology: &Topology,
        reply: &mut Reply<'_>,
    ) -> Result<(), String> {
        // Without a gateway no name is known, so that the client asks another Sentinel.
        let masters = self.masters(topology);
        let find = |name: &[u8]| masters.iter().find(|master| master.0.as_bytes() == name).ok_or(NO_SUCH_MASTER);
        let others = topology.sentinels.len().to_string();
        let quorum = (topology.sentinels.len().div_ceil(2) + 1).to_string();
        let counts =
            [("role-reported", "master"), ("num-slaves", "0"), ("num-other-sentinels", &others), ("quorum", &quorum)];

        match (subcommand, args) {
            ("get-master-addr-by-name" | "get-primary-addr-by-name", [name]) => match find(name) {
                Ok((_, gateway)) => strings(reply, &[gateway.host.as_bytes(), gateway.port.as_bytes()]),
                Err(_) => reply.null_array(),
            },
            ("master" | "primary", [name]) => find(name).map(|master| describe(reply, *master, "master", &counts))?,
            ("masters" | "primaries", []) => {
                reply.array(masters.len());
                for master in &masters {
                    describe(reply, *master, "master", &counts);
                }
            }
            ("replicas" | "slaves", [name]) => find(name).map(|_| reply.array(0))?,
            ("sentinels", [name]) => {
                find(name)?;
                reply.array(topology.sentinels.len());
                for other in &topology.sentinels {
                    let flags = if other.is_down { "s_down,sentinel,disconnected" } else { "sentinel" };
                    describe(reply, (&other.node.redis_id(), other), flags, &[]);
                }
            }
            ("ckquorum", [name]) => {
                let usable =
                    find(name).map(|_| 1 + topology.sentinels.iter().filter(|other| !other.is_down).count())?;
                reply.simple(&format!("OK {usable} usable Sentinels. This node is in contact with its cluster"));
            }
            ("myid", []) => reply.bulk(&topology.run_id),
            _ => {
                return Err(format!(
                    "ERR unknown subcommand or wrong number of arguments for '{subcommand}'. This port only finds \
                     gateways; manage the cluster with dcache cluster"
                ));
            }
        }
        Ok(())
    }

    fn masters<'a>(&self, topology: &'a Topology) -> Vec<(&'a str, &'a Instance)> {
        topology
            .names
            .iter()
            .map(String::as_str)
            .zip(topology.gateway_for(self.client.remote.ip()).into_iter().cycle())
            .collect()
    }

    fn info(&self, topology: &Topology) -> String {
        let masters = self.masters(topology);
        let sentinels = topology.sentinels.len() + 1;

        let mut text = format!(
            "# Server\r\nredis_version:{REDIS_VERSION}\r\ndcache_version:{VERSION}\r\nredis_mode:sentinel\r\nrun_id:{}\r\n\
             \r\n# Sentinel\r\nsentinel_masters:{}\r\nsentinel_tilt:0\r\n",
            topology.run_id,
            masters.len()
        );
        for (index, (name, Instance { host, port, .. })) in masters.iter().enumerate() {
            text += &format!(
                "master{index}:name={name},status=ok,address={host}:{port},slaves=0,sentinels={sentinels}\r\n"
            );
        }
        text
    }

    fn change_subscriptions(&mut self, command: &str, args: &[&[u8]], reply: &mut Reply<'_>) -> Result<(), String> {
        let is_pattern = command.starts_with('p');
        let adds = !command.contains("un");
        let is_too_long = args.iter().any(|name| name.len() > CHANNEL_BYTES_MAX);
        if adds && (is_too_long || self.subscriptions.len() + args.len() > SUBSCRIPTIONS_MAX) {
            return Err(format!(
                "ERR the limit is {SUBSCRIPTIONS_MAX} subscriptions of {CHANNEL_BYTES_MAX} bytes each"
            ));
        }

        let mut names: Vec<Option<Vec<u8>>> = match args {
            [] => self
                .subscriptions
                .iter()
                .filter(|known| known.0 == is_pattern)
                .map(|known| Some(known.1.clone()))
                .collect(),
            _ => args.iter().map(|name| Some(name.to_vec())).collect(),
        };
        names.resize(names.len().max(1), None);

        for name in names {
            reply.push(3);
            reply.bulk(command);
            match name {
                None => reply.null(),
                Some(name) => {
                    reply.bulk(&name);
                    let key = (is_pattern, name);
                    _ = if adds { self.subscriptions.insert(key) } else { self.subscriptions.remove(&key) };
                }
            }
            reply.integer(self.subscriptions.len() as i64);
        }
        Ok(())
    }
}

/// Returns a command word in lower case, in a form that is safe in an error reply.
pub fn word(arg: &[u8]) -> String {
    arg[..arg.len().min(128)].to_ascii_lowercase().escape_ascii().to_string()
}

fn strings(reply: &mut Reply<'_>, items: &[&[u8]]) {
    reply.array(items.len());
    for item in items {
        reply.bulk(item);
    }
}

fn describe(reply: &mut Reply<'_>, (name, instance): (&str, &Instance), flags: &str, more: &[(&str, &str)]) {
    let id = instance.node.redis_id();
    let fields = [("name", name), ("ip", &instance.host), ("port", &instance.port), ("runid", &id), ("flags", flags)];
    reply.map(fields.len() + more.len());
    for (field, value) in fields.iter().chain(more) {
        reply.bulk(field);
        reply.bulk(value);
    }
}
