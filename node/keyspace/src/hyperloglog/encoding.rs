//! The two encodings of a HyperLogLog. They are Redis's own, so values can move between Redis and dcache.
//!
//! ```text
//!   header   │ HYLL │ 0 dense, 1 sparse │ 3 unused bytes │ cached count u64, invalid if the top bit is set │
//!   dense    16384 registers of 6 bits, starting at the lowest bit of the first byte
//!   sparse   runs:  00nnnnnn  n+1 zeros    01nnnnnn nnnnnnnn  n+1 zeros    1vvvvvnn  n+1 registers of v+1
//! ```

use dcache_protocol::error::WireError;
use std::ops::Range;

pub const INDEX_BITS: u32 = 14;
pub const REGISTERS: usize = 1 << INDEX_BITS;
pub const DENSE_BYTES: usize = HEAD + REGISTERS * 6 / 8;

const HEAD: usize = 16;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;
const ENCODING_AT: usize = 4;

/// The flag in the header's last byte that marks the cached count as invalid.
const NO_COUNT: u8 = 0x80;

/// A sparse value becomes dense if it exceeds this length, or if a register exceeds `SPARSE_VALUE_MAX`.
const SPARSE_BYTES_MAX: usize = 3000;
const SPARSE_VALUE_MAX: u8 = 32;

/// The decoded registers, one per byte.
pub type Registers = [u8; REGISTERS];

/// A lower bound for one register.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    pub register: usize,
    pub rank: u8,
}

/// A string with a valid header. The runs of a sparse one are checked when they are read.
#[derive(Clone, Copy, Debug)]
pub struct Sketch<'a>(&'a [u8]);

impl<'a> Sketch<'a> {
    /// A sketch whose registers are all zero.
    pub const EMPTY: Sketch<'static> = Sketch(b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80\x7f\xff");

    pub fn parse(text: &'a [u8]) -> Result<Sketch<'a>, WireError> {
        match text {
            [b'H', b'Y', b'L', b'L', DENSE, ..] if text.len() == DENSE_BYTES => Ok(Sketch(text)),
            [b'H', b'Y', b'L', b'L', SPARSE, ..] if text.len() >= HEAD => Ok(Sketch(text)),
            _ => Err(WireError::Other("WRONGTYPE Key is not a valid HyperLogLog string value.".into())),
        }
    }

    pub fn bytes(self) -> &'a [u8] {
        self.0
    }

    pub fn is_sparse(self) -> bool {
        self.0[ENCODING_AT] == SPARSE
    }

    /// Raises each of `registers` to this sketch's value.
    pub fn merge_into(self, registers: &mut Registers) -> Result<(), WireError> {
        if self.is_sparse() {
            return merge_sparse(self.0, registers);
        }

        let (groups, _) = self.0[HEAD..].as_chunks::<3>();
        let mut own = [[0; 4]; REGISTERS / 4];
        for (four, group) in own.iter_mut().zip(groups) {
            *four = unpack(*group);
        }

        for (register, value) in registers.iter_mut().zip(own.as_flattened()) {
            *register = (*register).max(*value);
        }
        Ok(())
    }

    /// Returns the change that `observations` make, as an offset and the bytes to write there. There are no bytes if
    /// nothing changes.
    ///
    /// Returns `None` if the sketch is sparse, or has a cached count from Redis. It must then be rewritten.
    pub fn patch(self, observations: &[Observation]) -> Option<(usize, Vec<u8>)> {
        if self.is_sparse() || self.0[HEAD - 1] & NO_COUNT == 0 {
            return None;
        }

        let (groups, _) = self.0[HEAD..].as_chunks::<3>();
        let raising =
            observations.iter().filter(|seen| unpack(groups[seen.register / 4])[seen.register % 4] < seen.rank);
        let indexes = raising.clone().map(|seen| seen.register / 4);
        let Some((first, last)) = indexes.clone().min().zip(indexes.max()) else { return Some((0, Vec::new())) };

        let mut changed = groups[first..=last].to_vec();
        for seen in raising {
            raise_in_group(&mut changed[seen.register / 4 - first], *seen);
        }
        Some((HEAD + first * 3, changed.into_flattened()))
    }

    /// Returns the value that results from `observations`, or `None` if they change nothing.
    pub fn rewrite(self, observations: &[Observation]) -> Result<Option<Vec<u8>>, WireError> {
        let mut text = self.0.to_vec();
        let mut is_changed = false;

        for seen in observations {
            let outgrows = seen.rank > SPARSE_VALUE_MAX || text.len() > SPARSE_BYTES_MAX;
            if outgrows {
                make_dense(&mut text)?;
            }

            is_changed |= match Sketch(&text).is_sparse() {
                true => raise_sparse(&mut text, *seen)?,
                false => raise_in_group(&mut text[HEAD..].as_chunks_mut().0[seen.register / 4], *seen),
            };
        }

        if text.len() > SPARSE_BYTES_MAX {
            make_dense(&mut text)?;
        }
        text[HEAD - 1] |= NO_COUNT;
        Ok(is_changed.then_some(text))
    }
}

/// Encodes `registers`, using the sparse encoding if it is allowed and within its limits.
pub fn encode(registers: &Registers, may_be_sparse: bool) -> Vec<u8> {
    let mut text = Sketch::EMPTY.0[..HEAD].to_vec();

    if may_be_sparse && registers.iter().all(|value| *value <= SPARSE_VALUE_MAX) {
        for equal in registers.chunk_by(|one, other| one == other) {
            Run { value: equal[0], length: equal.len() }.encode(&mut text);
        }
        if text.len() <= SPARSE_BYTES_MAX {
            return text;
        }
    }

    text[ENCODING_AT] = DENSE;
    text.resize(DENSE_BYTES, 0);
    let (groups, _) = text[HEAD..].as_chunks_mut::<3>();
    for (group, four) in groups.iter_mut().zip(registers.as_chunks::<4>().0) {
        *group = pack(*four);
    }
    text
}

/// Splits three bytes of a dense value into their four registers.
#[inline]
fn unpack([low, middle, high]: [u8; 3]) -> [u8; 4] {
    let bits = u32::from_le_bytes([low, middle, high, 0]);
    let spread = bits & 0x3f | (bits & 0xfc0) << 2 | (bits & 0x3_f000) << 4 | (bits & 0xfc_0000) << 6;
    spread.to_le_bytes()
}

#[inline]
fn pack(registers: [u8; 4]) -> [u8; 3] {
    let spread = u32::from_le_bytes(registers);
    let bits = spread & 0x3f | spread >> 2 & 0xfc0 | spread >> 4 & 0x3_f000 | spread >> 6 & 0xfc_0000;
    let [low, middle, high, _] = bits.to_le_bytes();
    [low, middle, high]
}

/// Applies an observation to the group of its register. Returns whether that changed it.
fn raise_in_group(group: &mut [u8; 3], seen: Observation) -> bool {
    let mut registers = unpack(*group);
    if registers[seen.register % 4] >= seen.rank {
        return false;
    }

    registers[seen.register % 4] = seen.rank;
    *group = pack(registers);
    true
}

fn make_dense(text: &mut Vec<u8>) -> Result<(), WireError> {
    if Sketch(text).is_sparse() {
        let mut registers = [0; REGISTERS];
        merge_sparse(text, &mut registers)?;
        *text = encode(&registers, false);
    }
    Ok(())
}

/// Consecutive registers with the same value.
#[derive(Clone, Copy, Debug)]
struct Run {
    value: u8,
    length: usize,
}

impl Run {
    /// Decodes the run at offset `at`. Returns it and the offset that follows it.
    #[inline]
    fn decode(text: &[u8], at: usize) -> Option<(Run, usize)> {
        let byte = usize::from(*text.get(at)?);
        if byte & 0xc0 == 0x40 {
            let length = ((byte & 63) << 8 | usize::from(*text.get(at + 1)?)) + 1;
            return Some((Run { value: 0, length }, at + 2));
        }

        // Zeros and values alternate at random, so a branch on them would often be mispredicted.
        let is_value = byte >> 7;
        let value = ((byte >> 2 & 31) + 1) * is_value;
        let length = (byte & (63 >> (4 * is_value))) + 1;
        Some((Run { value: value as u8, length }, at + 1))
    }

    fn encode(self, out: &mut Vec<u8>) {
        debug_assert!(self.value <= SPARSE_VALUE_MAX && self.length <= REGISTERS);

        match (self.value, self.length) {
            (_, 0) => {}
            (0, length @ ..=64) => out.push(length as u8 - 1),
            (0, length) => out.extend_from_slice(&(0x4000 | (length as u16 - 1)).to_be_bytes()),
            (value, length) => {
                for done in (0..length).step_by(4) {
                    out.push(0x80 | (value - 1) << 2 | ((length - done).min(4) as u8 - 1));
                }
            }
        }
    }
}

fn merge_sparse(text: &[u8], registers: &mut Registers) -> Result<(), WireError> {
    let mut first = 0;
    let mut at = HEAD;
    while at < text.len() {
        let (run, next) = Run::decode(text, at).ok_or_else(corrupt)?;
        let covered = registers.get_mut(first..first + run.length).ok_or_else(corrupt)?;
        if run.value > 0 {
            for register in covered {
                *register = (*register).max(run.value);
            }
        }

        first += run.length;
        at = next;
    }

    if first == REGISTERS { Ok(()) } else { Err(corrupt()) }
}

/// Applies an observation to a sparse value, by splitting its register's run. Returns whether that changed it.
fn raise_sparse(text: &mut Vec<u8>, seen: Observation) -> Result<bool, WireError> {
    let mut skipped = seen.register;
    let mut previous = HEAD;
    let mut at = HEAD;
    let (run, end) = loop {
        if let Some(length) = length_of_eight_runs(&text[at..]).filter(|length| *length <= skipped) {
            skipped -= length;
            previous = at + 7;
            at += 8;
            continue;
        }

        let (run, next) = Run::decode(text, at).ok_or_else(corrupt)?;
        if skipped < run.length {
            break (run, next);
        }

        skipped -= run.length;
        previous = at;
        at = next;
    };
    if run.value >= seen.rank {
        return Ok(false);
    }

    let mut parts = Vec::with_capacity(5);
    Run { length: skipped, ..run }.encode(&mut parts);
    Run { value: seen.rank, length: 1 }.encode(&mut parts);
    Run { length: run.length - skipped - 1, ..run }.encode(&mut parts);

    let neighbours = previous..at + parts.len();
    text.splice(at..end, parts);
    join_runs(text, neighbours);
    Ok(true)
}

/// Returns the number of registers in the first eight runs, if there are that many and each takes one byte.
#[inline]
fn length_of_eight_runs(runs: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::MAX / 0xff;
    const LOW_BYTES: u64 = 0x00ff_00ff_00ff_00ff;

    let word = u64::from_le_bytes(*runs.first_chunk()?);
    let values = word >> 7 & ONES;
    let long_runs = word >> 6 & ONES & !values;
    if long_runs != 0 {
        return None;
    }

    // Each field holds its length less one. The multiplication adds up the four sums of pairs in the top 16 bits.
    let fields = word & (0x3f * ONES - 0x3c * values);
    let pairs = (fields & LOW_BYTES) + (fields >> 8 & LOW_BYTES);
    Some((pairs.wrapping_mul(0x0001_0001_0001_0001) >> 48) as usize + 8)
}

/// Joins each run that starts in `starts` with the next one, if both have the same value and fit in one byte.
fn join_runs(text: &mut Vec<u8>, mut starts: Range<usize>) {
    while !starts.is_empty()
        && let Some((run, next)) = Run::decode(text, starts.start)
        && let Some((following, _)) = Run::decode(text, next)
    {
        if run.value > 0 && run.value == following.value && run.length + following.length <= 4 {
            text[starts.start] += following.length as u8;
            text.remove(next);
        } else {
            starts.start = next;
        }
    }
}

fn corrupt() -> WireError {
    WireError::Other("INVALIDOBJ Corrupted HLL object detected".into())
}

#[cfg(test)]
mod tests {
    use super::super::observe;
    use super::*;

    fn decode(text: &[u8]) -> Result<Registers, WireError> {
        let mut registers = [0; REGISTERS];
        Sketch::parse(text)?.merge_into(&mut registers)?;
        Ok(registers)
    }

    #[test]
    fn encodings_round_trip_and_reject_corruption() {
        let mut registers = [0; REGISTERS];
        for number in 0..2000u32 {
            if number % dcache_test_size::sized(20, 1) == 0 {
                let text = encode(&registers, true);
                assert!(Sketch(&text).is_sparse() || number > 200, "small sets use the sparse encoding");
                assert_eq!(decode(&text), Ok(registers));
                assert_eq!(decode(&encode(&registers, false)), Ok(registers));
            }

            let seen = observe(&number.to_be_bytes());
            registers[seen.register] = registers[seen.register].max(seen.rank);
        }

        let full = encode(&[32; REGISTERS], true);
        assert_eq!(full.len(), DENSE_BYTES, "a sparse run covers at most 4 nonzero registers");
        assert!(Sketch::parse(b"HYLL").is_err() && Sketch::parse(&full[..full.len() - 1]).is_err());

        let empty = encode(&[0; REGISTERS], true);
        assert_eq!(empty, Sketch::EMPTY.0);
        assert_eq!(decode(&empty[..HEAD]), Err(corrupt()));
        assert_eq!(decode(&[&empty[..], b"\0"].concat()), Err(corrupt()));
    }

    #[test]
    fn updates_agree_with_plain_registers() {
        let mut registers = [0; REGISTERS];
        let mut text = Sketch::EMPTY.0.to_vec();

        for batch in 0..400u32 {
            let mut observations: Vec<_> =
                (0..batch % 16).map(|item| observe(&(batch * 16 + item).to_be_bytes())).collect();
            // Neighbours with few different values split and join runs.
            observations.push(Observation { register: (batch * 7 % 40) as usize, rank: (batch / 50 + 1) as u8 });

            let before = registers;
            for seen in &observations {
                registers[seen.register] = registers[seen.register].max(seen.rank);
            }

            let rewritten = Sketch(&text).rewrite(&observations).expect("valid");
            assert_eq!(rewritten.is_some(), registers != before);
            let expected = rewritten.unwrap_or_else(|| text.clone());
            if let Some((at, patch)) = Sketch(&text).patch(&observations) {
                text[at..at + patch.len()].copy_from_slice(&patch);
                assert_eq!(text, expected);
            }

            text = expected;
            assert_eq!(decode(&text), Ok(registers));
            assert!(Sketch(&text).is_sparse() || batch > 150);
        }
        assert!(!Sketch(&text).is_sparse());
    }

    #[test]
    fn change_invalidates_the_count_that_redis_cached() {
        let mut text = encode(&[0; REGISTERS], false);
        text[HEAD - 1] = 0;
        let observations = [observe(b"a")];

        assert_eq!(Sketch(&text).patch(&observations), None);
        assert_eq!(Sketch(&text).rewrite(&observations).expect("valid").expect("changed")[HEAD - 1], NO_COUNT);
    }

    #[test]
    fn high_rank_makes_a_sparse_value_dense() {
        let text = Sketch::EMPTY.rewrite(&[Observation { register: 5, rank: 33 }]).expect("valid").expect("changed");

        assert_eq!(text.len(), DENSE_BYTES);
        assert_eq!(decode(&text).expect("valid")[5], 33);
    }
}
