//! The `LCS` command, which finds the longest common subsequence of two strings.

use super::collection::{SlotLock, error, is};
use crate::Context;
use crate::number::parse_integer;
use dcache_protocol::error::WireError;

/// Maximum size of the dynamic programming table. Redis has the same limit by default: 512 MiB of 4-byte cells.
const CELLS_MAX: usize = 128 << 20;

// A common subsequence is no longer than the shorter string, so its length fits in a `u16`.
const _: () = assert!(CELLS_MAX.isqrt() <= u16::MAX as usize);

/// Implements `LCS key1 key2 [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]`.
pub fn lcs(context: &mut Context<'_>) -> Result<(), WireError> {
    let mut texts: Vec<Vec<u8>> = Vec::new();
    let mut kept = SlotLock::new();
    for key in [context.arg(1), context.arg(2)] {
        texts.push(match context.value(kept.of(context, key), key) {
            Some(value) => {
                let text = value.as_string();
                text.ok_or_else(|| error("The specified keys must contain string values"))?.to_vec()
            }
            None => Vec::new(),
        });
    }
    drop(kept);

    let mut wants_length = false;
    let mut wants_places = false;
    let mut has_lengths = false;
    let mut least = 0;
    let mut args = context.args.iter().skip(3);
    while let Some(arg) = args.next() {
        match arg {
            _ if is(arg, "len") => wants_length = true,
            _ if is(arg, "idx") => wants_places = true,
            _ if is(arg, "withmatchlen") => has_lengths = true,
            _ if is(arg, "minmatchlen") && args.len() > 0 => {
                let number = parse_integer(args.next().unwrap_or_default()).ok_or(WireError::NotInteger)?;
                least = usize::try_from(number).unwrap_or(0);
            }
            _ => return Err(WireError::Syntax),
        }
    }
    if wants_length && wants_places {
        return Err(error("If you want both the length and indexes, please just use IDX."));
    }

    let a = &texts[0];
    let b = &texts[1];
    if (a.len() + 1).checked_mul(b.len() + 1).is_none_or(|cells| cells > CELLS_MAX) {
        return Err(error("Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len"));
    }

    let table = Table::new(a, b);
    let length = table.length;

    if wants_length {
        context.reply.integer(i64::from(length));
        return Ok(());
    }

    let mut common = Vec::new();
    let mut matches = Vec::new();
    let mut i = a.len();
    let mut j = b.len();
    // The current match: its start in `a`, its start in `b`, and its length.
    let mut run: Option<(usize, usize, usize)> = None;
    while i > 0 && j > 0 {
        if a[i - 1] == b[j - 1] {
            i -= 1;
            j -= 1;
            common.push(a[i]);
            run = Some(run.map_or((i, j, 1), |(.., length)| (i, j, length + 1)));
        } else {
            matches.extend(run.take());
            if table.skips_a(i - 1, j - 1) {
                i -= 1;
            } else {
                j -= 1;
            }
        }
    }
    matches.extend(run);

    if !wants_places {
        common.reverse();
        context.reply.bulk(common);
        return Ok(());
    }

    matches.retain(|found| found.2 >= least);
    let reply = &mut context.reply;
    reply.map(2);
    reply.bulk("matches");
    reply.array(matches.len());
    for (in_a, in_b, length) in matches {
        reply.array(2 + usize::from(has_lengths));
        for first in [in_a, in_b] {
            reply.array(2);
            reply.integer(first as i64);
            reply.integer((first + length - 1) as i64);
        }
        if has_lengths {
            reply.integer(length as i64);
        }
    }

    reply.bulk("len");
    reply.integer(i64::from(length));
    Ok(())
}

/// The dynamic programming table, reduced to the one bit per cell that backtracking needs.
struct Table {
    /// The length of the longest common subsequence.
    length: u16,
    width: usize,
    /// The results of [`Table::skips_a`], row by row.
    bits: Vec<u64>,
}

impl Table {
    fn new(a: &[u8], b: &[u8]) -> Table {
        let width = if a.is_empty() { 0 } else { b.len() };
        let mut bits = vec![0u64; (a.len() * width).div_ceil(64)];
        // The lengths of the current row up to the current cell, and of the previous row from there on.
        let mut row = vec![0u16; width];
        let mut cell = 0usize;

        for byte_of_a in a {
            let mut left = 0u16;
            let mut diagonal = 0u16;
            for (length, byte_of_b) in row.iter_mut().zip(b) {
                let above = *length;
                bits[cell / 64] |= u64::from(above > left) << (cell % 64);
                *length = if byte_of_a == byte_of_b { diagonal + 1 } else { above.max(left) };

                left = *length;
                diagonal = above;
                cell += 1;
            }
        }

        Table { length: row.last().copied().unwrap_or(0), width, bits }
    }

    /// Returns whether `a[..=i]` and `b[..=j]` have more in common without `a[i]` than without `b[j]`.
    fn skips_a(&self, i: usize, j: usize) -> bool {
        let cell = i * self.width + j;
        (self.bits[cell / 64] >> (cell % 64)) & 1 == 1
    }
}
