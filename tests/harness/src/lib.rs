//! The harness for end-to-end tests.
//!
//! It runs the real binary in a private [`Home`], starts nodes and local clusters that are stopped when the test ends,
//! and provides fake servers. Tests wait for conditions with [`wait_until`] instead of sleeping for a fixed time.

#![allow(clippy::unwrap_used, clippy::print_stderr)]

pub mod admin;
pub mod contend;
pub mod fake;
pub mod history;
mod home;
mod limit;
pub mod load;
pub mod loss;
pub mod memcached;
pub mod resp;
pub mod store;
pub mod tls;
pub mod transfers;

pub use dcache_test_size::sized;
pub use home::{Home, binary};

use dcache_protocol::slot_of;
use std::ffi::OsStr;
use std::io::{Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// The time after which a wait counts as hung. It is generous because test machines are busy.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// Returns the partition count of test clusters. A cluster's CPU time grows with it.
pub fn partitions() -> u16 {
    sized(16, 128)
}

/// The log messages that show a node's ports are open. The node may become ready only later, depending on its cluster
/// and its disk.
pub const HAS_STARTED: [&str; 2] = ["node started", "node ready"];

/// The exit code and output of a process.
pub struct Outcome {
    /// The exit code, or 128 plus the signal number if a signal killed the process.
    pub code: i32,
    /// The standard output, as raw bytes.
    pub stdout: Vec<u8>,
    /// The standard error, lossily decoded as UTF-8.
    pub stderr: String,
}

impl std::fmt::Debug for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let stdout = String::from_utf8_lossy(&self.stdout[..self.stdout.len().min(4000)]);
        write!(f, "exit {}\nstdout: {stdout}\nstderr: {}", self.code, self.stderr)
    }
}

impl Outcome {
    /// Returns stdout as text. Panics if it is not UTF-8.
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.stdout).unwrap()
    }

    /// Parses stdout as JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Returns the `error` object from the first JSON line on stderr.
    pub fn error_json(&self) -> serde_json::Value {
        let line = self.stderr.lines().find(|line| line.starts_with('{')).unwrap_or_else(|| panic!("{self:?}"));
        serde_json::from_str::<serde_json::Value>(line).unwrap()["error"].clone()
    }
}

/// Returns the exit code as a shell reports it: 128 plus the signal number if a signal killed the process.
pub fn code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default())
}

/// Runs `command` to completion and captures its output.
pub fn run(command: &mut Command) -> Outcome {
    let output = command.output().unwrap();
    Outcome {
        code: code(output.status),
        stdout: output.stdout,
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Runs `command` to completion with `input` on its stdin, and captures its output.
pub fn run_with_input(command: &mut Command, input: &[u8]) -> Outcome {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let output = std::thread::scope(|scope| {
        // Ignore write errors, because the process may exit without reading its input.
        scope.spawn(move || stdin.write_all(input).is_ok());
        child.wait_with_output().unwrap()
    });
    Outcome {
        code: code(output.status),
        stdout: output.stdout,
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Polls `probe` until it returns a value. Panics with `what` after [`DEADLINE`].
pub fn wait_until<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    let until = start + DEADLINE;
    loop {
        if let Some(response) = probe() {
            return response;
        }
        assert!(Instant::now() < until, "timed out waiting for: {what}");
        back_off(start);
    }
}

/// Sleeps between two polls that began at `start`. Many polls start a process, so backing off leaves the CPU to the
/// nodes that the test is waiting for.
fn back_off(start: Instant) {
    std::thread::sleep((start.elapsed() / 4).clamp(Duration::from_millis(10), Duration::from_millis(200)));
}

/// Sends the named signal to `pid`, using the shell's built-in `kill`. For `STOP`, waits until all threads have
/// stopped.
pub fn send(signal: &str, pid: u32) {
    let status = Command::new("sh").args(["-c", &format!("kill -{signal} {pid}")]).status().unwrap();
    assert!(status.success(), "kill -{signal} {pid}");
    if signal == "STOP" {
        wait_until("all its threads have stopped", || {
            threads_of(pid).into_iter().all(|state| state == 'T').then_some(())
        });
    }
}

/// Returns the state letter of each thread of a process, from `/proc`.
fn threads_of(pid: u32) -> Vec<char> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let state = |thread: std::fs::DirEntry| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).ok()?;
        stat.rsplit(") ").next()?.chars().next()
    };
    threads.filter_map(state).collect()
}

/// A child process that is killed on drop.
pub struct Process(pub Child);

impl Process {
    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Waits for the process to exit and returns its exit code.
    pub fn wait(&mut self) -> i32 {
        wait_until("a process exits", || self.0.try_wait().unwrap()).pipe(code)
    }
}

trait Pipe: Sized {
    fn pipe<T>(self, next: impl FnOnce(Self) -> T) -> T {
        next(self)
    }
}

impl<T> Pipe for T {}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A running node process, which is killed on drop.
pub struct Node {
    /// The node's process.
    pub process: Process,
    /// The node's name.
    pub name: String,
    /// The `host:port` of the gateway port.
    pub gateway: String,
    /// The `host:port` of the cluster port.
    pub cluster: String,
    /// The `host:port` of the control API port.
    pub control: String,
    /// The `host:port` of the peer port.
    pub peers: String,
    log: PathBuf,
}

impl Node {
    /// Starts a node on free ports of the home's loopback address, with extra `args` for `dcache node start`.
    pub fn start(home: &Home, name: &str, args: &[&str]) -> Node {
        Node::start_at(home, name, home.dcache(), [home.host(); 4], args)
    }

    /// Starts this node again from `binary`, with the same name and addresses, and therefore the same default data
    /// directory.
    pub fn again(&self, home: &Home, binary: &Path) -> Node {
        let addresses = [&self.gateway, &self.cluster, &self.control, &self.peers].map(String::as_str);
        Node::start_at(home, &self.name, home.program(&binary.to_string_lossy()), addresses, &[])
    }

    /// Starts a node with `command` and waits until its ports are open.
    ///
    /// `hosts` gives the gateway, cluster, control API and peer addresses, in that order. An entry without a port gets
    /// a free one. The returned node holds the addresses that it printed at startup.
    pub fn start_at(home: &Home, name: &str, mut command: Command, hosts: [&str; 4], args: &[&str]) -> Node {
        let log = home.path().join(format!("{name}.log"));
        let stderr = std::fs::File::create(&log).unwrap();
        command.args(["node", "start", "--name", name, "--log-format", "text"]);
        for (endpoint, host) in ["--gateway", "--listen", "--control", "--peers"].iter().zip(hosts) {
            let address = if host.contains(':') { host.to_string() } else { format!("{host}:{}", home.free_port()) };
            command.args([endpoint, &&*address]);
        }
        if !args.contains(&"--memory") {
            command.args(["--memory", "256MiB"]);
        }
        let child = command.args(args).stdout(Stdio::null()).stderr(stderr).spawn().unwrap();
        let mut process = Process(child);
        let text = wait_until("a node's ports are open", || {
            let text = std::fs::read_to_string(&log).unwrap();
            assert!(process.0.try_wait().unwrap().is_none(), "node {name} exited:\n{text}");
            HAS_STARTED.iter().any(|line| text.contains(line)).then_some(text)
        });
        let endpoint = |word: &str| {
            let mut lines = text.lines().map(|line| line.split_whitespace().skip_while(|w| *w != word));
            let has_port = |text: &&str| text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
            let address = lines.find_map(|mut words| words.nth(1)?.rsplit('/').next().filter(has_port));
            address.unwrap_or_else(|| panic!("no {word} address in\n{text}")).to_string()
        };
        let (gateway, cluster, control, peers) =
            (endpoint("gateway"), endpoint("cluster"), endpoint("control"), endpoint("peers"));
        Node { process, name: name.into(), gateway, cluster, control, peers, log }
    }

    /// Returns the gateway, cluster, control API and peer addresses.
    pub fn addresses(&self) -> [String; 4] {
        [&self.gateway, &self.cluster, &self.control, &self.peers].map(String::clone)
    }

    /// Returns the node's log so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    /// Returns the status code and body of `/readyz`.
    pub fn readiness(&self) -> (u16, String) {
        self.get("/readyz")
    }

    /// Returns the status code and body of a GET request to the control API.
    pub fn get(&self, path: &str) -> (u16, String) {
        let mut stream = std::net::TcpStream::connect(&self.control).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
        let response = read_all(stream);
        let (head, why) = response.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), why.trim().into())
    }

    /// Waits until `/readyz` returns 200.
    pub fn wait_until_ready(&self) {
        wait_until("a node is ready", || (self.readiness().0 == 200).then_some(()));
    }

    /// Returns a CLI command that connects to this node.
    pub fn dcache(&self, home: &Home) -> Command {
        let mut command = home.dcache();
        command.env("DCACHE_ENDPOINTS", &self.control);
        command
    }

    /// Runs the CLI against this node.
    pub fn run<S: AsRef<OsStr>>(&self, home: &Home, args: &[S]) -> Outcome {
        run(self.dcache(home).args(args))
    }

    /// Runs the CLI against this node and asserts that it exits with 0.
    pub fn ok<S: AsRef<OsStr>>(&self, home: &Home, args: &[S]) -> Outcome {
        let outcome = self.run(home, args);
        assert_eq!(outcome.code, 0, "{outcome:?}");
        outcome
    }
}

/// Prints the node's state and the end of its log if the test fails.
impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let state = self.process.0.try_wait();
            let log = std::fs::read_to_string(&self.log).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!(
                "{} exit status: {state:?}; end of its log:\n{}",
                self.name,
                lines[lines.len().saturating_sub(30)..].join("\n")
            );
        }
    }
}

/// A detached local cluster, which is destroyed on drop.
pub struct Local<'a> {
    /// The home that the cluster runs in.
    pub home: &'a Home,
    /// The cluster's name.
    pub name: String,
    /// The cluster's nodes.
    pub nodes: Vec<LocalNode>,
}

/// A node of a local cluster.
#[derive(Clone, Debug)]
pub struct LocalNode {
    /// The node's name.
    pub name: String,
    /// The node's process id.
    pub pid: u32,
    /// The gateway port on 127.0.0.1.
    pub gateway: u16,
    /// The control API port on 127.0.0.1.
    pub control: u16,
}

impl<'a> Local<'a> {
    /// Starts a local cluster of `count` nodes with [`partitions`] partitions.
    pub fn start(home: &'a Home, name: &str, count: usize) -> Local<'a> {
        Local::start_with(home, name, count, &["--partitions", &partitions().to_string()])
    }

    /// Starts a local cluster of `count` nodes, with extra `args` for `dcache cluster init`.
    pub fn start_with(home: &'a Home, name: &str, count: usize, args: &[&str]) -> Local<'a> {
        let count = count.to_string();
        let given =
            ["cluster", "init", "--local", &count, "--detach", "--name", name, "--memory", "64MiB", "-o", "json"];
        let outcome = home.ok(&[&given, args].concat());
        let mut local = Local { home, name: name.into(), nodes: Vec::new() };
        local.nodes = nodes_of(&outcome);
        local
    }

    /// Runs `cluster init` again, which restarts any node that is not running.
    pub fn init_again(&mut self) -> Outcome {
        let count = self.nodes.len().to_string();
        let outcome = self.home.ok(&["cluster", "init", "--local", &count, "--name", &self.name, "-o", "json"]);
        self.nodes = nodes_of(&outcome);
        outcome
    }
}

/// Parses the nodes from the JSON output of `dcache cluster init --local`.
pub fn nodes_of(outcome: &Outcome) -> Vec<LocalNode> {
    let response = outcome.json();
    let node = |node: &serde_json::Value| LocalNode {
        name: node["name"].as_str().unwrap().into(),
        pid: node["pid"].as_u64().unwrap() as u32,
        gateway: node["ports"]["gateway"].as_u64().unwrap() as u16,
        control: node["ports"]["control"].as_u64().unwrap() as u16,
    };
    response["nodes"].as_array().unwrap().iter().map(node).collect()
}

impl Drop for Local<'_> {
    fn drop(&mut self) {
        // The test may have destroyed the cluster already. If it has failed, the logs are kept.
        let _ = match std::thread::panicking() {
            true => self.home.run(&["cluster", "stop", &self.name, "--kill", "-q"]),
            false => self.home.run(&["cluster", "destroy", &self.name, "--yes", "-q"]),
        };
    }
}

/// Returns whether the process exists and has not exited.
pub fn is_alive(pid: u32) -> bool {
    std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|words| !words.is_empty())
}

/// A deterministic pseudorandom number generator (xorshift64*, Vigna 2016).
pub struct Rng(pub u64);

impl Rng {
    /// Returns the next random number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    /// Returns `length` random bytes.
    pub fn bytes(&mut self, length: usize) -> Vec<u8> {
        let mut bytes: Vec<u8> = (0..length.div_ceil(8)).flat_map(|_| self.next_u64().to_le_bytes()).collect();
        bytes.truncate(length);
        bytes
    }

    /// Returns a random number in `0.0..1.0`.
    pub fn fraction(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1u64 << 53) as f64
    }
}

/// Reads `stream` to its end and returns the contents as text.
pub fn read_all(mut stream: impl Read) -> String {
    let mut text = Vec::new();
    stream.read_to_end(&mut text).unwrap();
    String::from_utf8_lossy(&text).into_owned()
}

/// Returns the JSON output of `dcache cluster status` from `node`.
pub fn status(home: &Home, node: &Node) -> serde_json::Value {
    node.ok(home, &["cluster", "status", "-o", "json"]).json()
}

/// Returns a key that starts with `prefix` and is served by the node `name`.
pub fn key_of(status: &serde_json::Value, name: &str, prefix: &str) -> String {
    let node = status["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name).unwrap();
    let owns = |slot: u16| {
        node["slotRanges"].as_array().unwrap().iter().any(|range| {
            (range["first"].as_u64().unwrap()..=range["last"].as_u64().unwrap()).contains(&u64::from(slot))
        })
    };
    let is_its = |key: &String| owns(slot_of(key.as_bytes()).number());
    (0..100_000).map(|n| format!("{prefix}{n}")).find(is_its).unwrap_or_else(|| panic!("{name} serves no slots"))
}

/// Returns the index of the node with the most partitions, among those whose status matches `may_be`.
pub fn busiest(status: &serde_json::Value, nodes: &[Node], may_be: impl Fn(&serde_json::Value) -> bool) -> usize {
    let listed = status["nodes"].as_array().unwrap().iter().filter(|node| may_be(node));
    let name = &listed.max_by_key(|node| node["partitions"].as_u64()).unwrap()["name"];
    nodes.iter().position(|node| *name == node.name.as_str()).unwrap()
}
