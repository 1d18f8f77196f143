//! The private environment of one test: its directories, its addresses and its share of the CPU.
//!
//! Processes that a test starts inherit nothing from the caller except `PATH`: no `DCACHE_*` or proxy variable, no
//! umask and no ignored signal.

use crate::limit::Permit;
use crate::{Outcome, run, wait_until};
use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP};
use std::ffi::OsStr;
use std::net::{TcpListener, TcpStream};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, Once};
use tempfile::TempDir;

/// The failure timeout of tests that are not about failover: ten times the default.
const RELAXED_FAILURE_TIMEOUT: &str = "15s";

/// The port whose listener marks a loopback address as taken. Nodes get the ports above it, which are below the
/// kernel's ephemeral range and so stay free while a node restarts.
const RESERVATION_PORT: u16 = 21_000;

/// The ports of 127.0.0.1 that homes divide among their local clusters, which cannot listen on another address.
const LOCAL_PORTS: Range<u16> = 24_000..32_000;
const LOCAL_PORTS_PER_HOME: u16 = 100;

/// Returns the path of the binary under test: `DCACHE_TEST_BINARY`, or the one that Cargo built with this test.
pub fn binary() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        let path = std::env::var_os("DCACHE_TEST_BINARY").or_else(|| std::env::var_os("CARGO_BIN_EXE_dcache"));
        let path = path.expect("run the test with Cargo, or set DCACHE_TEST_BINARY");
        std::path::absolute(path).unwrap().into_os_string().into_string().unwrap()
    });
    &PATH
}

/// Returns `true` if the binary under test is an unoptimised one that Cargo built with this test.
pub(crate) fn is_debug_binary() -> bool {
    cfg!(debug_assertions) && std::env::var_os("DCACHE_TEST_BINARY").is_none()
}

/// A user's directories, empty at first. They are kept if the test fails.
pub struct Home {
    dir: TempDir,
    host: String,
    last_port: AtomicU16,
    /// The first port of local clusters, or `None` for the product's default.
    local_port: Option<u16>,
    /// `None` for the product's default.
    failure_timeout: Option<&'static str>,
    _reservations: [TcpListener; 2],
    _permit: Arc<Permit>,
}

impl Home {
    /// Creates a home for a test with little load. Its clusters do not fail over when the machine is slow.
    #[allow(clippy::new_without_default, reason = "it blocks")]
    pub fn new() -> Home {
        Home::with(1, Some(RELAXED_FAILURE_TIMEOUT))
    }

    /// Like [`Home::new`], for a test that keeps two cores busy.
    pub fn busy() -> Home {
        Home::with(5, Some(RELAXED_FAILURE_TIMEOUT))
    }

    /// Creates a home for a test that waits for a failure to be detected, with the default failure timeout.
    pub fn for_failover() -> Home {
        Home::with(2, None)
    }

    /// Like [`Home::for_failover`], for a test that keeps two cores busy. No other test shares those cores.
    pub fn for_busy_failover() -> Home {
        Home::with(8, None)
    }

    /// Like [`Home::new`], for a test that depends on a short wall-clock limit. It runs alone.
    pub fn exclusive() -> Home {
        Home::with(usize::MAX, Some(RELAXED_FAILURE_TIMEOUT))
    }

    fn with(load: usize, failure_timeout: Option<&'static str>) -> Home {
        static RESET: Once = Once::new();
        RESET.call_once(reset_inherited_state);

        let permit = Permit::acquire(load);
        let (host, host_reservation) = reserve_host();
        let (local_port, port_reservation) = reserve_local_ports();

        Home {
            dir: tempfile::tempdir().unwrap(),
            host,
            last_port: AtomicU16::new(RESERVATION_PORT),
            local_port: Some(local_port),
            failure_timeout,
            _reservations: [host_reservation, port_reservation],
            _permit: permit,
        }
    }

    /// Makes local clusters compete for the product's default ports. Another test may take a stopped node's ports.
    pub fn with_default_ports(mut self) -> Home {
        self.local_port = None;
        self
    }

    /// Returns the home's root directory.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the loopback address that only this home uses.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns a port of [`Home::host`] that is free and that this home has not returned before.
    pub fn free_port(&self) -> u16 {
        // The step is 7 so that the product cannot derive one port from another.
        let mut ports = std::iter::repeat_with(|| self.last_port.fetch_add(7, Relaxed) + 7);
        // Another program may listen on all addresses. Binding a listener to check would leak it into the processes
        // that other tests start at that moment.
        ports.find(|port| TcpStream::connect((self.host(), *port)).is_err()).unwrap()
    }

    /// Returns a `host:port` at which nothing listens.
    pub fn free_address(&self) -> String {
        format!("{}:{}", self.host, self.free_port())
    }

    /// Writes a file and returns its path.
    pub fn file(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path().join(name);
        std::fs::write(&path, content).unwrap();
        path
    }

    /// Returns a command for `program` in this home's environment.
    pub fn program(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        for (name, dir) in [
            ("HOME", "home"),
            ("XDG_CONFIG_HOME", "config"),
            ("XDG_STATE_HOME", "state"),
            ("XDG_DATA_HOME", "data"),
            ("XDG_CACHE_HOME", "cache"),
        ] {
            command.env(name, self.path().join(dir));
        }
        command.envs(self.failure_timeout.map(|timeout| ("DCACHE_FAILURE_TIMEOUT", timeout)));
        command.envs(self.local_port.map(|port| ("DCACHE_LOCAL_PORT", port.to_string())));
        command.env("TERM", "xterm").env("SHELL", "/bin/bash").stdin(Stdio::null());
        command
    }

    /// Returns a command for the binary under test.
    pub fn dcache(&self) -> Command {
        self.program(binary())
    }

    /// Runs the binary and waits for it to exit.
    pub fn run<S: AsRef<OsStr>>(&self, args: &[S]) -> Outcome {
        run(self.dcache().args(args))
    }

    /// Runs the binary and asserts that it exits with 0.
    pub fn ok<S: AsRef<OsStr>>(&self, args: &[S]) -> Outcome {
        let outcome = self.run(args);
        assert_eq!(outcome.code, 0, "{outcome:?}");
        outcome
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.dir.disable_cleanup(true);
            eprintln!("the logs and data directories of this test are in {}", self.path().display());
        }
    }
}

/// Finds an address `127.x.y.1` that no other test, in this process or another, is using.
fn reserve_host() -> (String, TcpListener) {
    // Concurrent test processes start far apart, so they rarely reuse an address that the other has just released.
    static NEXT: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new((std::process::id() as u16).wrapping_mul(1021)));
    let reserve = |_| {
        let [x, y] = NEXT.fetch_add(1, Relaxed).to_be_bytes();
        let host = format!("127.{}.{y}.1", x.max(1));
        TcpListener::bind((&*host, RESERVATION_PORT)).ok().map(|listener| (host, listener))
    };
    (0..u16::MAX).find_map(reserve).expect("the tests need the addresses of 127.0.0.0/8, as Linux has them")
}

/// Finds a block of [`LOCAL_PORTS`] that no other test is using, and returns its first port. A listener on the block's
/// last port marks it as taken.
fn reserve_local_ports() -> (u16, TcpListener) {
    static NEXT: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new(std::process::id() as u16));
    let blocks = (LOCAL_PORTS.end - LOCAL_PORTS.start) / LOCAL_PORTS_PER_HOME;

    wait_until("a block of ports is free", || {
        let block = NEXT.fetch_add(1, Relaxed) % blocks;
        let first = LOCAL_PORTS.start + block * LOCAL_PORTS_PER_HOME;
        let marker = TcpListener::bind(("127.0.0.1", first + LOCAL_PORTS_PER_HOME - 1)).ok()?;
        Some((first, marker))
    })
}

/// Undoes the process state that child processes would inherit from the shell that started the tests.
fn reset_inherited_state() {
    rustix::process::umask(Mode::from_raw_mode(0o022));

    // Concurrent tests together hold more sockets than the common soft limit of 1024 allows.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();

    // A shell starts background jobs with SIGINT ignored, and `nohup` ignores SIGHUP. An ignored signal stays ignored
    // in a child, but a handled one returns to its default, so replace "ignore" with a handler that has no effect.
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    let ignored = u64::from_str_radix(ignored.trim(), 16).unwrap();
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP] {
        if ignored & (1 << (signal - 1)) != 0 {
            signal_hook::flag::register(signal, Arc::default()).unwrap();
        }
    }
}
