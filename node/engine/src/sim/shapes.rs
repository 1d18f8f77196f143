//! Synthetic traces that imitate the access patterns of real workloads.
//!
//! The seed also selects the pattern's parameters, so that a policy can be tuned on some seeds and evaluated on others.

use super::replay::hash;
use super::trace::{Trace, TraceOp, TraceRequest};

/// An access pattern for a synthetic trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkloadShape {
    /// A fixed Zipf popularity distribution.
    Zipf,
    /// All keys in the same order, repeatedly.
    Loop,
    /// Loops of three lengths, mixed with Zipf-distributed keys.
    Loops,
    /// Zipf-distributed keys, interrupted by scans of keys that are read only once.
    Scans,
    /// Each key is requested in a burst after it is created, and then less and less often.
    Bursts,
    /// The set of popular keys changes periodically.
    Phases,
    /// A sliding working set with uniform access.
    Window,
    /// Like `Bursts`, but values grow with age.
    Growing,
}

impl WorkloadShape {
    /// All access patterns.
    pub const ALL: [WorkloadShape; 8] = [
        WorkloadShape::Zipf,
        WorkloadShape::Loop,
        WorkloadShape::Loops,
        WorkloadShape::Scans,
        WorkloadShape::Bursts,
        WorkloadShape::Phases,
        WorkloadShape::Window,
        WorkloadShape::Growing,
    ];

    /// Generates the trace for `seed`.
    pub fn trace(self, seed: u64) -> Trace {
        let mut rng = ShapeRng(hash(seed << 8 | self as u64));
        let keys = 4_000 + rng.below(12_000);
        let skew = 0.6 + 0.35 * rng.fraction();
        let rounds = 10 + rng.below(15);
        let has_sizes = rng.below(2) == 0;

        let request = |at: u32| {
            let newest = at / rounds;
            let key = match self {
                WorkloadShape::Zipf => rng.zipf(keys, skew),
                WorkloadShape::Loop => at % keys,
                WorkloadShape::Loops => match at % 4 {
                    0 => keys + rng.zipf(keys / 2, skew),
                    turn => (keys >> turn) + at / 4 % (keys >> turn),
                },
                WorkloadShape::Scans if at % (4 * keys) > keys * 15 / 4 => keys + at,
                WorkloadShape::Scans => rng.zipf(keys, skew),
                WorkloadShape::Bursts | WorkloadShape::Growing => newest - rng.zipf(newest + 1, skew),
                WorkloadShape::Phases => at / (3 * keys) % 3 * keys + rng.zipf(keys / 3, skew),
                WorkloadShape::Window => newest + rng.below(keys / 3),
            };

            let bytes = match self {
                WorkloadShape::Growing => 100 << ((newest - key + 1).ilog2() / 4),
                _ if has_sizes => 64 << (hash(seed << 32 | u64::from(key)) % 6),
                _ => 1024,
            };
            TraceRequest { key, bytes, op: TraceOp::Get }
        };

        Trace::of((0..keys * rounds).map(request).collect())
    }
}

struct ShapeRng(u64);

impl ShapeRng {
    fn fraction(&mut self) -> f64 {
        self.0 = hash(self.0 >> 1);
        (self.0 >> 11) as f64 / (1u64 << 53) as f64
    }

    fn below(&mut self, bound: u32) -> u32 {
        (self.fraction() * f64::from(bound)) as u32
    }

    /// Draws from a Zipf distribution by inverting its continuous approximation. `skew` must be below 1.
    fn zipf(&mut self, bound: u32, skew: f64) -> u32 {
        let mass = f64::from(bound + 1).powf(1.0 - skew) - 1.0;
        ((1.0 + mass * self.fraction()).powf(1.0 / (1.0 - skew)) as u32).clamp(1, bound) - 1
    }
}
