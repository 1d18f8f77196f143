//! Clients that move amounts between accounts on different nodes, and check that every read sees the same total.

use crate::history::Over;
use crate::resp::RespClient;
use crate::{DEADLINE, Node, Rng, wait_until};
use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};

const ACCOUNTS: u64 = 12;

/// Moves 1 between two accounts, of which only the first is declared, and counts the transfer.
const SCRIPT: &str = "redis.call('decr',KEYS[1]);redis.call('incr',ARGV[1]);return(redis.call('incr',ARGV[2]))";

/// The request that one client repeats.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Multi,
    Watch,
    Script,
    Mset,
    Lmove,
    Read,
}

const KINDS: [Kind; 6] = [Kind::Multi, Kind::Watch, Kind::Script, Kind::Mset, Kind::Lmove, Kind::Read];

/// The state and results of a run. Balances add up to 0, the lists hold one item per account, and mirrors are equal.
#[derive(Default)]
pub struct Transfers {
    prefix: String,
    /// The gateways that clients may use.
    pub addresses: Mutex<Vec<String>>,
    /// The error replies.
    pub errors: Mutex<Vec<String>>,
    /// The reads that saw a part of a request.
    pub violations: Mutex<Vec<String>>,
    succeeded: [AtomicI64; KINDS.len()],
    /// Number of requests whose outcome is unknown or partial.
    unknown: AtomicI64,
}

impl Transfers {
    /// Creates the keys, whose names start with `prefix`.
    pub fn new(prefix: &str, nodes: &[Node]) -> Transfers {
        let mut client = RespClient::connect(&nodes[0].gateway);
        for n in 0..ACCOUNTS {
            assert_eq!(client.request(&["RPUSH", &format!("{prefix}list{n}"), "item"]), ":1\r\n");
        }
        let addresses = Mutex::new(nodes.iter().map(|node| node.gateway.clone()).collect());
        Transfers { prefix: prefix.into(), addresses, ..Transfers::default() }
    }

    /// Runs the clients until `meanwhile` returns.
    pub fn run<T>(&self, meanwhile: impl FnOnce() -> T) -> T {
        let is_over = &AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _over = Over(is_over);
            for kind in KINDS {
                scope.spawn(move || self.repeat(kind, is_over));
            }
            meanwhile()
        })
    }

    /// Waits until every kind of request has succeeded `count` more times.
    pub fn wait_for(&self, count: i64) {
        let before = self.succeeded.each_ref().map(|done| done.load(SeqCst));
        for kind in KINDS {
            let is_done = || self.succeeded[kind as usize].load(SeqCst) >= before[kind as usize] + count;
            wait_until(&format!("{kind:?} requests succeed"), || is_done().then_some(()));
        }
    }

    /// Asserts that every acknowledged transfer ran once and completely, and that no refused one ran.
    pub fn must_have_lost_nothing(&self, address: &str) {
        let (client, unknown) = (&mut RespClient::connect(address), self.unknown.load(SeqCst));
        let mut errors = BTreeMap::<String, usize>::new();
        self.errors.lock().unwrap().iter().for_each(|error| *errors.entry(error.clone()).or_default() += 1);
        eprintln!("errors of transfers: {errors:#?}");
        let acknowledged: i64 = self.succeeded[..=Kind::Script as usize].iter().map(|done| done.load(SeqCst)).sum();
        let mut total = |name| numbers(&self.get_all(client, name).unwrap()).iter().sum::<i64>();
        let (ran, balance) = (total("count"), total("account"));
        assert!(
            (acknowledged..=acknowledged + unknown).contains(&ran),
            "{ran} of {acknowledged} ran; {unknown} unknown"
        );
        assert!(balance.abs() <= unknown, "the total is {balance}; {unknown} unknown");
    }

    /// Asserts also that no read saw a part of a request.
    pub fn must_be_atomic(&self, address: &str) {
        self.must_have_lost_nothing(address);
        assert!(self.read(&mut RespClient::connect(address)).unwrap().starts_with('*'));
        assert_eq!(*self.violations.lock().unwrap(), [""; 0]);
    }

    fn repeat(&self, kind: Kind, is_over: &AtomicBool) {
        let mut rng = Rng(kind as u64 + 1);
        while !is_over.load(SeqCst) {
            let addresses = self.addresses.lock().unwrap().clone();
            let address = &addresses[rng.next_u64() as usize % addresses.len()];
            let Some(mut client) = RespClient::try_connect(address, DEADLINE) else { continue };
            client.be_patient_for(DEADLINE);
            for _ in (0..50).take_while(|_| !is_over.load(SeqCst) && self.addresses.lock().unwrap().contains(address)) {
                let reply = self.attempt(kind, &mut client, &mut rng).unwrap_or_else(|why| format!("-TIMEOUT {why}"));
                let is_error = |line: &str| line.starts_with('-') && line.parse::<i64>().is_err();
                if reply.lines().any(is_error) {
                    // If a script or transaction has failed halfway, its reply shows that.
                    let is_partial =
                        reply.contains("part of the") || reply.contains("@user_script") || reply.starts_with('*');
                    self.unknown.fetch_add((is_partial || reply.contains("TIMEOUT")).into(), SeqCst);
                    self.errors.lock().unwrap().push(reply);
                    std::thread::sleep(std::time::Duration::from_millis(20));
                    break;
                }
                self.succeeded[kind as usize].fetch_add((!matches!(&reply[..], "*-1\r\n" | "$-1\r\n")).into(), SeqCst);
            }
        }
    }

    fn attempt(&self, kind: Kind, client: &mut RespClient, rng: &mut Rng) -> io::Result<String> {
        let (prefix, from) = (&self.prefix, rng.next_u64() % ACCOUNTS);
        let to = (from + 1 + rng.next_u64() % (ACCOUNTS - 1)) % ACCOUNTS;
        let [a, b, count] =
            [("account", from), ("account", to), ("count", to)].map(|(name, n)| format!("{prefix}{name}{n}"));
        let lines = match kind {
            Kind::Multi => format!("MULTI|DECR {a}|INCR {b}|INCR {count}|EXEC"),
            Kind::Watch => {
                let reply = send(client, &format!("WATCH {a} {b}|MGET {a} {b}"))?;
                let [x, y] = numbers(&reply)[..] else { return Ok(reply) };
                format!("MULTI|SET {a} {}|SET {b} {}|INCR {count}|EXEC", x - 1, y + 1)
            }
            Kind::Script => format!("EVAL {SCRIPT} 1 {a} {b} {count}"),
            Kind::Mset => format!("MSET{}", each(|n| format!(" {prefix}mirror{n} {from}"))),
            Kind::Lmove => format!("LMOVE {prefix}list{from} {prefix}list{to} LEFT RIGHT"),
            Kind::Read => return self.read(client),
        };
        send(client, &lines)
    }

    fn read(&self, client: &mut RespClient) -> io::Result<String> {
        let check = |what: &str, reply: &str, is_whole: fn(&[i64]) -> bool| {
            if reply.starts_with('*') && !is_whole(&numbers(reply)) {
                self.violations.lock().unwrap().push(format!("{what}: {:?}", numbers(reply)));
            }
        };
        check("accounts", &self.get_all(client, "account")?, |all| all.iter().sum::<i64>() == 0);
        check("mirrors", &self.get_all(client, "mirror")?, |all| all.iter().all(|value| *value == all[0]));
        let lengths = send(client, &format!("MULTI|{}EXEC", each(|n| format!("LLEN {}list{n}|", self.prefix))))?;
        check("lists", &lengths, |all| all.iter().sum::<i64>() == ACCOUNTS as i64);
        Ok(lengths)
    }

    fn get_all(&self, client: &mut RespClient, name: &str) -> io::Result<String> {
        send(client, &format!("MGET{}", each(|n| format!(" {}{name}{n}", self.prefix))))
    }
}

fn each(text: impl Fn(u64) -> String) -> String {
    (0..ACCOUNTS).map(text).collect()
}

/// Sends requests that are separated by `|`. Returns the first error, or else the last reply.
fn send(client: &mut RespClient, lines: &str) -> io::Result<String> {
    lines.split('|').try_fold(String::new(), |last, line| match last.starts_with('-') {
        true => Ok(last),
        false => client.try_request(&line.split(' ').collect::<Vec<_>>()),
    })
}

/// Returns the numbers in a reply. A missing key counts as 0.
fn numbers(reply: &str) -> Vec<i64> {
    reply
        .lines()
        .filter_map(|line| if line == "$-1" { Some(0) } else { line.trim_start_matches(':').parse().ok() })
        .collect()
}
