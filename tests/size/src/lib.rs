//! The size of a test: small in `cargo test`, which runs unoptimised code, and full in `tests/volume`.

/// Returns `full` in an optimised build, or if `DCACHE_SWEEPS` or `DCACHE_TEST_BINARY` is set. Otherwise returns `small`.
pub fn sized<T>(small: T, full: T) -> T {
    let is_set = |variable| std::env::var_os(variable).is_some();
    let is_full = !cfg!(debug_assertions) || is_set("DCACHE_SWEEPS") || is_set("DCACHE_TEST_BINARY");

    if is_full { full } else { small }
}
