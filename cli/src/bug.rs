//! Crash reports: a panic writes a report file and prints its path to stderr, and the process exits with code 70.
//!
//! The report contains the version, the panic message, its location and a backtrace. It includes only the command name
//! from the command line, because arguments may contain user data. In a node, a panic in one thread does not stop the
//! other threads, and only the first panic writes a report.

use dcache_app::auth::profile::state_dir;
use dcache_app::output::write_panic_message;
use dcache_base::new_file::write_private;
use std::backtrace::Backtrace;
use std::panic::PanicHookInfo;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

/// Installs the panic hook. Must be called once, at the start of `main`.
pub fn install() {
    std::panic::set_hook(Box::new(report));
}

/// Panics if `DCACHE_TEST_PANIC` is set, so that tests can trigger a crash report.
pub fn on_demand() {
    if std::env::var_os("DCACHE_TEST_PANIC").is_some() {
        panic!("panic requested by DCACHE_TEST_PANIC");
    }
}

fn report(info: &PanicHookInfo<'_>) {
    static REPORTED: AtomicBool = AtomicBool::new(false);
    let payload = info.payload();
    let message = payload
        .downcast_ref::<&str>()
        .map(|text| (*text).to_string())
        .or_else(|| payload.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".into());
    let place = info.location().map(ToString::to_string).unwrap_or_else(|| "an unknown location".into());
    let mut text = format!("error: dcache crashed: {message}\n  why   this is a bug, at {place}\n");
    if !REPORTED.swap(true, Ordering::Relaxed) {
        let hint = match write_report(&message, &place) {
            Some(path) => format!("please report this bug and attach {}", path.display()),
            None => "please report this bug; the crash report could not be written".into(),
        };
        text.push_str(&format!("  hint  {hint}\n  code  BUG (exit 70)\n"));
    }
    write_panic_message(&text);
}

fn write_report(message: &str, place: &str) -> Option<PathBuf> {
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis());
    let mut args = std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned());
    let verb = args.find(|arg| !arg.starts_with('-')).unwrap_or_default();
    let verb: String = verb.chars().filter(char::is_ascii_alphanumeric).take(20).collect();
    let path = state_dir().ok()?.join("reports").join(format!("{now_ms}-{}.txt", std::process::id()));
    let text = format!(
        "dcache {} on {} {}\nverb: {verb}\nmessage: {message}\nplace: {place}\nthread: {}\n\n{}\n",
        dcache_protocol::VERSION,
        std::env::consts::OS,
        std::env::consts::ARCH,
        std::thread::current().name().unwrap_or("unnamed"),
        Backtrace::force_capture()
    );
    write_private(&path, text.as_bytes()).ok()?;
    Some(path)
}
