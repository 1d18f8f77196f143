//! Random election timeouts. They can be seeded, because simulations must be reproducible.

use rand::RngExt;
use rand::rngs::SmallRng;
use std::cell::RefCell;
use std::time::Duration;

thread_local! {
    static RNG: RefCell<SmallRng> = RefCell::new(rand::make_rng());
}

/// Seeds this thread's election timeouts. Without this call, they are seeded from system entropy.
pub fn seed(seed: u64) {
    RNG.set(rand::SeedableRng::seed_from_u64(seed));
}

/// Returns a random number of milliseconds from `least` up to, but not including, `most`.
pub(crate) fn between(least: Duration, most: Duration) -> Duration {
    let range = least.as_millis() as u64..most.as_millis() as u64;

    Duration::from_millis(RNG.with_borrow_mut(|rng| rng.random_range(range)))
}
