//! Helpers for tests that run many seeds.

use std::cell::RefCell;
use std::sync::Once;

/// Returns the number in the environment variable `name`.
pub fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(otherwise)
}

/// Returns the message of the first panic in `run`. The runtime replaces that of a task with one of its own.
pub fn first_panic<T>(run: impl FnOnce() -> T + std::panic::UnwindSafe) -> Option<String> {
    thread_local!(static FIRST: RefCell<Option<String>> = const { RefCell::new(None) });
    static HOOK: Once = Once::new();

    HOOK.call_once(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            FIRST.with_borrow_mut(|first| _ = first.get_or_insert_with(|| info.to_string()));
            report(info);
        }));
    });

    FIRST.set(None);
    std::panic::catch_unwind(run).err()?;
    FIRST.take()
}
