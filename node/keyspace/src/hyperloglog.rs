//! HyperLogLog commands. Values are strings in Redis's own format (`encoding.rs`).
//!
//! The algorithm is by Flajolet et al. (2007). Like Redis, this module uses Otmar Ertl's estimator ("New cardinality
//! estimation algorithms for HyperLogLog sketches", 2017).
//!
//! Redis caches the count in the value. Here, `PFCOUNT` must not write, because it may run on a replica. Each thread
//! remembers recent counts by the hash of the value instead, so a change needs no invalidation.

mod encoding;

use super::collection::SlotLock;
use super::string::splice;
use crate::events::EventClass;
use crate::{Context, string_of};
use dcache_engine::ValueRef;
use dcache_protocol::error::WireError;
use encoding::{DENSE_BYTES, INDEX_BITS, Observation, REGISTERS, Registers, Sketch, encode};
use std::cell::RefCell;

/// Number of hash bits left after the register index. A register's value is at most `RANKS + 1`.
const RANKS: usize = 64 - INDEX_BITS as usize;

/// Number of counts that a thread remembers.
const CACHED_COUNTS: usize = 1024;

thread_local! {
    /// Pairs of a value's hash and its count, indexed by the hash.
    static COUNTS: RefCell<Vec<Option<(u64, u64)>>> = RefCell::new(vec![None; CACHED_COUNTS]);
}

/// Implements `PFADD key [element ...]`.
pub fn pfadd(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let observations: Vec<Observation> = context.args.iter().skip(2).map(observe).collect();

    let patch = |text: &[u8]| match Sketch::parse(text)?.patch(&observations) {
        Some((at, bytes)) => {
            let is_changed = !bytes.is_empty();
            Ok((at, bytes, Some(is_changed)))
        }
        None => Ok((0, Vec::new(), None)),
    };
    let is_changed = match splice(context, key, context.namespace_of(key), patch)? {
        Some((_, Some(is_changed))) => is_changed,
        _ => rewrite(context, key, &observations)?,
    };

    if is_changed {
        context.notify(EventClass::STRING, "pfadd", key);
    }
    context.reply.integer(i64::from(is_changed));
    Ok(())
}

/// Implements `PFCOUNT key [key ...]`.
pub fn pfcount(context: &mut Context<'_>) -> Result<(), WireError> {
    let count = match context.args.len() {
        2 => count_of(context, context.arg(1))?,
        _ => {
            let mut registers = [0; REGISTERS];
            merge_all(context, context.args.iter().skip(1), &mut registers)?;
            estimate(&registers)
        }
    };

    context.reply.integer(count as i64);
    Ok(())
}

/// Implements `PFMERGE destkey [sourcekey ...]`.
pub fn pfmerge(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut registers = [0; REGISTERS];
    let mut are_sparse = merge_all(context, context.args.iter().skip(2), &mut registers)?;

    let namespace = context.namespace_of(key);
    // Read the destination under the same lock as the write, so that a concurrent `PFADD` is not lost.
    let mut guard = context.reserve_and_lock(key, namespace, DENSE_BYTES)?;
    if let Some(value) = context.value(&mut guard, key) {
        let sketch = sketch_of(value)?;
        sketch.merge_into(&mut registers)?;
        are_sparse &= sketch.is_sparse();
    }

    let text = encode(&registers, are_sparse);
    let expires_at_ms = match guard.peek(context.database, key, context.now_ms) {
        Some(entry) => entry.expires_at_ms(),
        None => context.expiry_of_write(namespace, None),
    };
    context.put_data(&mut guard, key, &text, expires_at_ms, namespace)?;
    context.notify(EventClass::STRING, "pfadd", key);

    context.reply.ok();
    Ok(())
}

fn sketch_of(value: ValueRef<'_>) -> Result<Sketch<'_>, WireError> {
    Sketch::parse(string_of(value)?)
}

/// Applies `observations` by replacing or creating the value at `key`. Returns whether it has changed.
fn rewrite(context: &Context<'_>, key: &[u8], observations: &[Observation]) -> Result<bool, WireError> {
    let namespace = context.namespace_of(key);
    let mut guard = context.reserve_and_lock(key, namespace, DENSE_BYTES)?;

    let (text, expires_at_ms) = match guard.peek(context.database, key, context.now_ms) {
        Some(entry) => (sketch_of(entry.value())?.rewrite(observations)?, entry.expires_at_ms()),
        None => {
            let text = Sketch::EMPTY.rewrite(observations)?.unwrap_or_else(|| Sketch::EMPTY.bytes().to_vec());
            (Some(text), context.expiry_of_write(namespace, None))
        }
    };
    let Some(text) = text else { return Ok(false) };

    context.put_data(&mut guard, key, &text, expires_at_ms, namespace)?;
    Ok(true)
}

fn count_of(context: &Context<'_>, key: &[u8]) -> Result<u64, WireError> {
    let mut guard = context.lock(key);
    let Some(value) = context.value(&mut guard, key) else { return Ok(0) };
    let sketch = sketch_of(value)?;

    // The engine's hash has a secret seed, so a client cannot make two values collide.
    let hash = context.keyspace.engine.hash(0, sketch.bytes());
    COUNTS.with_borrow_mut(|counts| {
        let cached = &mut counts[hash as usize % CACHED_COUNTS];
        if let Some((_, count)) = cached.filter(|(of, _)| *of == hash) {
            return Ok(count);
        }

        let mut registers = [0; REGISTERS];
        sketch.merge_into(&mut registers)?;
        let count = estimate(&registers);
        *cached = Some((hash, count));
        Ok(count)
    })
}

/// Merges the values at `keys` into `registers`. Returns whether all of them are sparse.
fn merge_all<'a>(
    context: &Context<'_>,
    keys: impl Iterator<Item = &'a [u8]>,
    registers: &mut Registers,
) -> Result<bool, WireError> {
    let mut are_sparse = true;
    let mut kept = SlotLock::new();
    for key in keys {
        let Some(value) = context.value(kept.of(context, key), key) else { continue };
        let sketch = sketch_of(value)?;
        sketch.merge_into(registers)?;
        are_sparse &= sketch.is_sparse();
    }
    Ok(are_sparse)
}

/// Computes MurmurHash64A with Redis's seed.
fn hash(bytes: &[u8]) -> u64 {
    const M: u64 = 0xc6a4_a793_5bd1_e995;
    let mut hash = 0xadc8_3b19u64 ^ (bytes.len() as u64).wrapping_mul(M);

    let (chunks, rest) = bytes.as_chunks();
    for chunk in chunks {
        let mut k = u64::from_le_bytes(*chunk).wrapping_mul(M);
        k = (k ^ k >> 47).wrapping_mul(M);
        hash = (hash ^ k).wrapping_mul(M);
    }

    if !rest.is_empty() {
        let tail = rest.iter().rev().fold(0u64, |word, byte| word << 8 | u64::from(*byte));
        hash = (hash ^ tail).wrapping_mul(M);
    }

    hash = (hash ^ hash >> 47).wrapping_mul(M);
    hash ^ hash >> 47
}

fn observe(element: &[u8]) -> Observation {
    let hash = hash(element);
    let rank = (hash >> INDEX_BITS | 1 << RANKS).trailing_zeros() + 1;
    Observation { register: hash as usize % REGISTERS, rank: rank as u8 }
}

/// Returns the number of registers with each value.
fn histogram(registers: &Registers) -> [u32; 64] {
    // Most registers have one of a few values. Separate counters keep an increment from waiting for the previous one.
    let mut lanes = [[0u32; 64]; 8];
    for eight in registers.as_chunks::<8>().0 {
        for (lane, value) in lanes.iter_mut().zip(eight) {
            lane[usize::from(value & 63)] += 1;
        }
    }

    std::array::from_fn(|value| lanes.iter().map(|lane| lane[value]).sum())
}

fn estimate(registers: &Registers) -> u64 {
    let counts = histogram(registers);

    let m = REGISTERS as f64;
    let mut z = m * tau((m - f64::from(counts[RANKS + 1])) / m);
    for count in counts[1..=RANKS].iter().rev() {
        z = (z + f64::from(*count)) * 0.5;
    }
    z += m * sigma(f64::from(counts[0]) / m);

    const ALPHA: f64 = 0.721_347_520_444_481_7;
    (ALPHA * m * m / z).round() as u64
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }

    let mut y = 1.0;
    let mut z = 1.0 - x;
    loop {
        x = x.sqrt();
        let before = z;
        y *= 0.5;
        z -= (1.0 - x).powi(2) * y;
        if z == before {
            return z / 3.0;
        }
    }
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }

    let mut y = 1.0;
    let mut z = x;
    loop {
        x *= x;
        let before = z;
        z += x * y;
        y += y;
        if z == before {
            return z;
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::fixture::Keys;

    #[test]
    fn count_follows_each_change() {
        let keys = Keys::new();
        let count = || keys.run_line("PFCOUNT visitors")[1..].trim_end().parse::<f64>().expect("a count");

        for batch in 0..60 {
            let elements: Vec<String> = (0..100).map(|item| format!("user:{batch}:{item}")).collect();
            let request = format!("PFADD visitors {}", elements.join(" "));
            let before = count();

            assert_eq!(keys.run_line(&request), ":1\r\n");
            assert_eq!(keys.run_line(&request), ":0\r\n");
            assert!(count() > before && (count() / f64::from(100 * batch + 100) - 1.0).abs() < 0.03);
            assert_eq!(keys.run_line("PFCOUNT visitors"), keys.run_line("PFCOUNT visitors missing"));
        }
    }
}
