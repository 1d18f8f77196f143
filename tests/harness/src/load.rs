//! A workload whose clients know the exact value of each of their keys and report any deviation.
//!
//! It uses counters and values of 50 B to 1 MiB, in a strong, an eventual and an unreplicated namespace, through
//! gateways and through the cluster port with its redirects. Each key belongs to one client, which has one request in
//! flight, so every request has exactly one correct reply. Clients that contend for keys are in `contend.rs`, and
//! clients that tolerate node failures are in `history.rs`.
//!
//! On the cluster port, a node replies `TRYAGAIN` if a request would wait for longer than a lease. A switchover can
//! take that long in a debug build on a busy machine, so the request is retried and counted there. With a release
//! build, `TRYAGAIN` is an error like any other.
//!
//! Each value is derived from its key and version. A truncated value, a mix of two values, a duplicated write and a
//! resurrected value all differ from the correct one.

#![allow(clippy::print_stdout)]

use super::history::{Over, TIMEOUT};
use super::resp::RespClient;
use super::*;
use crate::home;
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Mutex, RwLock};

/// The lines of `cluster.yaml` that define the workload's namespaces.
pub const NAMESPACES: &str = "namespaces:
  - {name: strong, match: {prefix: \"s:\"}, consistency: strong}
  - {name: eventual, match: {prefix: \"e:\"}, consistency: eventual}
  - {name: unreplicated, match: {prefix: \"n:\"}, replicas: 0}
";

const PREFIXES: [&str; 3] = ["s:", "e:", "n:"];

/// The size of the random text that values are cut from. Each value starts with a header that identifies its key and
/// version.
const TEXT_BYTES: usize = 2 << 20;

const VALUE_BYTES_MAX: usize = 1 << 20;

/// The maximum size of a request and its reply that counts towards the reported latency. Larger ones are inherently
/// slow.
const TIMED_BYTES_MAX: usize = 16 << 10;

/// The redirect limit per request, similar to that of real clients.
const REDIRECTS_MAX: usize = 16;

const AGAIN: &str = "too many redirects";

/// The port through which a client sends its requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientKind {
    /// A plain client of the gateway port.
    Gateway,
    /// A cluster-aware client that follows redirects on the cluster port.
    Cluster,
}

/// The addresses that clients may use. Clients hold the read lock during a request, so a gateway has no request in
/// flight once it has been removed.
#[derive(Default)]
struct Endpoints {
    gateways: Vec<String>,
    clusters: Vec<String>,
    /// The cluster ports of nodes that are about to leave. Clients use them only when redirected, and tolerate
    /// connection failures.
    leaving: BTreeSet<String>,
}

/// A set of self-checking clients, one per client kind and namespace.
pub struct Load {
    endpoints: RwLock<Endpoints>,
    began: Instant,
    text: String,
    clients: Vec<Mutex<Client>>,
    is_over: AtomicBool,
}

struct Client {
    client_kind: ClientKind,
    keys: Vec<Key>,
    rng: Rng,
    connections: HashMap<String, RespClient>,
    /// The last known owner of each slot.
    owners: HashMap<u16, String>,
    seen: Seen,
}

struct Key {
    name: String,
    /// Whether the key is written with `INCR` rather than `SET`.
    is_counter: bool,
    /// The number of successful writes.
    version: u64,
    is_there: bool,
}

/// One client's results.
#[derive(Default)]
struct Seen {
    requests: u64,
    redirects: u64,
    /// The number of retries after `TRYAGAIN`, which are allowed only with a debug build.
    again: u64,
    longest_chain: usize,
    errors: Vec<String>,
    wrong: Vec<String>,
    /// The completion time and latency of each timed request.
    times: Vec<(Instant, Duration)>,
}

impl Load {
    /// Creates clients that share about `keys` keys between them. No key is written yet.
    pub fn new(keys: usize, nodes: &[Node]) -> Load {
        let mut rng = Rng(99);
        let text = (0..TEXT_BYTES / 8).map(|_| format!("{:08x}", rng.next_u64() as u32)).collect();
        let kinds: Vec<(ClientKind, &str)> = [ClientKind::Gateway, ClientKind::Cluster]
            .into_iter()
            .flat_map(|client_kind| PREFIXES.map(|prefix| (client_kind, prefix)))
            .collect();
        let each = keys.div_ceil(kinds.len());
        let client = |(number, (client_kind, prefix)): (usize, &(ClientKind, &str))| {
            let key = |n: usize| Key {
                name: format!("{prefix}{client_kind:?}:{n}"),
                is_counter: n.is_multiple_of(8),
                version: 0,
                is_there: false,
            };
            Mutex::new(Client {
                client_kind: *client_kind,
                keys: (0..each).map(key).collect(),
                rng: Rng(number as u64 + 1),
                connections: HashMap::new(),
                owners: HashMap::new(),
                seen: Seen::default(),
            })
        };
        let load = Load {
            endpoints: RwLock::default(),
            began: Instant::now(),
            text,
            clients: kinds.iter().enumerate().map(client).collect(),
            is_over: AtomicBool::new(false),
        };
        nodes.iter().for_each(|node| load.use_node(node));
        load
    }

    /// Lets clients send requests to `node`.
    pub fn use_node(&self, node: &Node) {
        let mut endpoints = self.endpoints.write().unwrap();
        endpoints.gateways.push(node.gateway.clone());
        endpoints.clusters.push(node.cluster.clone());
    }

    /// Stops clients from using `node`, except when they are redirected to its cluster port.
    pub fn leave_node(&self, node: &Node) {
        let mut endpoints = self.endpoints.write().unwrap();
        endpoints.gateways.retain(|address| *address != node.gateway);
        endpoints.clusters.retain(|address| *address != node.cluster);
        endpoints.leaving.insert(node.cluster.clone());
    }

    /// Writes every key once, then runs all clients until `moves` returns.
    pub fn run<T>(&self, moves: impl FnOnce() -> T) -> T {
        std::thread::scope(|scope| {
            for client in &self.clients {
                scope.spawn(|| {
                    let mut client = client.lock().unwrap();
                    (0..client.keys.len()).for_each(|key| client.write(self, key));
                });
            }
        });
        std::thread::scope(|scope| {
            for client in &self.clients {
                scope.spawn(|| {
                    let mut client = client.lock().unwrap();
                    while !self.is_over.load(SeqCst) {
                        client.do_anything(self);
                    }
                });
            }
            let over = Over(&self.is_over);
            let result = moves();
            drop(over);
            result
        })
    }

    /// Asserts that every key holds its last written value, and that no client saw an error or a wrong reply.
    pub fn must_be_right(&self, what: &str) {
        let (mut request, mut redirects, mut chain, mut again) = (0, 0, 0, 0);
        let (mut errors, mut wrong) = (Vec::new(), Vec::new());
        for client in &self.clients {
            let mut client = client.lock().unwrap();
            (0..client.keys.len()).for_each(|key| client.read(self, key));
            let seen = &mut client.seen;
            (request, redirects, chain) =
                (request + seen.requests, redirects + seen.redirects, chain.max(seen.longest_chain));
            again += seen.again;
            errors.append(&mut seen.errors);
            wrong.append(&mut seen.wrong);
        }
        println!(
            "{what}: {request} requests, {} errors, {} lost or wrong values, {redirects} redirects, at most {chain} per request, {again} retries",
            errors.len(),
            wrong.len()
        );
        assert!(wrong.is_empty(), "{what}: {} wrong:\n{}", wrong.len(), wrong[..wrong.len().min(20)].join("\n"));
        assert!(errors.is_empty(), "{what}: {} errors:\n{}", errors.len(), errors[..errors.len().min(20)].join("\n"));
    }

    /// Prints the p50, p99 and maximum latency of the requests that completed between `from` and `to`, per client kind.
    pub fn report_latency(
        &self,
        what: &str,
        from: Instant,
        to: Instant,
        times: &[(ClientKind, Vec<(Instant, Duration)>)],
    ) {
        for (client_kind, times) in times {
            let mut times: Vec<Duration> =
                times.iter().filter(|(at, _)| (from..to).contains(at)).map(|(_, took)| *took).collect();
            times.sort();
            if let Some(longest) = times.last() {
                let (count, p50, p99) = (times.len(), times[times.len() / 2], times[times.len() * 99 / 100]);
                println!("  {what}, {client_kind:?}: {count} requests, p50 {p50:?}, p99 {p99:?}, longest {longest:?}");
            }
        }
    }

    /// Returns the completion time and latency of all timed requests, per client kind. Call it after the clients have
    /// stopped.
    pub fn times(&self) -> Vec<(ClientKind, Vec<(Instant, Duration)>)> {
        let of = |client_kind: ClientKind| {
            let clients = self.clients.iter().map(|client| client.lock().unwrap());
            (
                client_kind,
                clients
                    .filter(|client| client.client_kind == client_kind)
                    .flat_map(|client| client.seen.times.clone())
                    .collect(),
            )
        };
        vec![of(ClientKind::Gateway), of(ClientKind::Cluster)]
    }

    fn value(&self, key: &Key, version: u64) -> String {
        if key.is_counter {
            return version.to_string();
        }
        let mut rng =
            Rng(version * 7919 + key.name.bytes().fold(1, |sum, byte| sum * 31 % 1_000_003 + u64::from(byte)));
        rng.next_u64();
        let length = match rng.next_u64() % 200 {
            0 => 16_385 + rng.next_u64() as usize % (VALUE_BYTES_MAX - 16_384),
            1..20 => 501 + rng.next_u64() as usize % 15_884,
            _ => 50 + rng.next_u64() as usize % 450,
        };
        let head = format!("{}#{version}#", key.name);
        let begin = rng.next_u64() as usize % (TEXT_BYTES - VALUE_BYTES_MAX);
        format!("{head}{}", &self.text[begin..begin + length - head.len()])
    }
}

impl Client {
    fn do_anything(&mut self, load: &Load) {
        let key = self.rng.next_u64() as usize % self.keys.len();
        match self.rng.next_u64() % 100 {
            0..5 => self.delete(load, key),
            5..50 => self.write(load, key),
            _ => self.read(load, key),
        }
    }

    fn write(&mut self, load: &Load, number: usize) {
        let key = &self.keys[number];
        let (name, next) = (key.name.clone(), key.version + 1);
        let is_done = if key.is_counter {
            self.expect(load, &["INCR", &name], &format!(":{next}\r\n"))
        } else {
            let value = load.value(key, next);
            self.expect(load, &["SET", &name, &value], "+OK\r\n")
        };
        if is_done {
            (self.keys[number].version, self.keys[number].is_there) = (next, true);
        }
    }

    fn read(&mut self, load: &Load, number: usize) {
        let key = &self.keys[number];
        let name = key.name.clone();
        let right = match key.is_there {
            true => {
                let value = load.value(key, key.version);
                format!("${}\r\n{value}\r\n", value.len())
            }
            false => "$-1\r\n".into(),
        };
        self.expect(load, &["GET", &name], &right);
    }

    fn delete(&mut self, load: &Load, number: usize) {
        let key = &self.keys[number];
        let (name, was_there) = (key.name.clone(), key.is_there);
        if !key.is_counter && self.expect(load, &["DEL", &name], &format!(":{}\r\n", u8::from(was_there))) {
            self.keys[number].is_there = false;
        }
    }

    /// Sends a request and records an error unless the reply is `right`. Returns `false` if the request was definitely
    /// not executed.
    fn expect(&mut self, load: &Load, args: &[&str], right: &str) -> bool {
        let began = Instant::now();
        let reply = {
            let endpoints = load.endpoints.read().unwrap();
            match self.client_kind {
                ClientKind::Gateway => self.request_via_gateway(&endpoints, args),
                ClientKind::Cluster => self.request_via_cluster(&endpoints, args),
            }
        };
        self.seen.requests += 1;
        let is_timed = args.iter().map(|arg| arg.len()).sum::<usize>() + right.len() <= TIMED_BYTES_MAX;
        if is_timed {
            self.seen.times.push((Instant::now(), began.elapsed()));
        }
        let shown = |text: &str| format!("{} B {:?}", text.len(), text.chars().take(60).collect::<String>());
        let (at, took) = (began.duration_since(load.began), began.elapsed());
        let request = format!("at {at:?} for {took:?} {:?} {} {}", self.client_kind, args[0], args[1]);
        let is_refused = reply.as_ref().map_or_else(|error| error.to_string() == AGAIN, |reply| reply.starts_with('-'));
        match reply {
            Ok(reply) if reply == right => {}
            Ok(reply) if reply.starts_with('-') => self.seen.errors.push(format!("{request}: {}", reply.trim_end())),
            Ok(reply) => self.seen.wrong.push(format!("{request}: {}, not {}", shown(&reply), shown(right))),
            Err(error) => self.seen.errors.push(format!("{request}: {error}")),
        }
        !is_refused
    }

    fn request_via_gateway(&mut self, endpoints: &Endpoints, args: &[&str]) -> std::io::Result<String> {
        let address = endpoints.gateways[self.rng.next_u64() as usize % endpoints.gateways.len()].clone();
        self.request_at(&address, args)
    }

    /// Sends a request as a cluster-aware client does: to the slot's last known owner, following redirects.
    ///
    /// A node that has left held no partitions when it exited. It cannot have executed the request, so retrying on
    /// another node is safe.
    fn request_via_cluster(&mut self, endpoints: &Endpoints, args: &[&str]) -> std::io::Result<String> {
        let slot = slot_of(args[1].as_bytes()).number();
        for chain in 0..REDIRECTS_MAX {
            let any = &endpoints.clusters[self.rng.next_u64() as usize % endpoints.clusters.len()];
            let address = self.owners.get(&slot).unwrap_or(any).clone();
            let reply = match self.request_at(&address, args) {
                Err(_) if endpoints.leaving.contains(&address) => {
                    self.owners.retain(|_, owner| *owner != address);
                    continue;
                }
                reply => reply?,
            };
            if reply.starts_with("-TRYAGAIN") && home::is_debug_binary() {
                self.seen.again += 1;
                continue;
            }
            let Some(moved) = reply.strip_prefix("-MOVED ") else {
                self.owners.insert(slot, address);
                return Ok(reply);
            };
            let (_, owner) = moved.trim_end().split_once(' ').unwrap();
            self.owners.insert(slot, owner.to_string());
            self.seen.redirects += 1;
            self.seen.longest_chain = self.seen.longest_chain.max(chain + 1);
        }
        Err(std::io::Error::other(AGAIN))
    }

    fn request_at(&mut self, address: &str, args: &[&str]) -> std::io::Result<String> {
        if !self.connections.contains_key(address) {
            let client =
                RespClient::try_connect(address, TIMEOUT).ok_or_else(|| std::io::Error::other("cannot be reached"))?;
            self.connections.insert(address.to_string(), client);
        }
        let reply = self.connections.get_mut(address).unwrap().try_request(args);
        if reply.is_err() {
            self.connections.remove(address);
        }
        reply
    }
}
