//! The `LCS` command, which finds the longest common subsequence of two strings.

use super::collection::{SlotLock, error, is};
use crate::Context;
use crate::number::parse_integer;
use dcache_protocol::error::WireError;

/// Maximum size of the dynamic programming table. Time and memory grow with the product of the two string lengths.
const CELLS_MAX: usize = 32 << 20;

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
    let width = b.len() + 1;
    if (a.len() + 1).checked_mul(width).is_none_or(|cells| cells > CELLS_MAX) {
        return Err(error("Insufficient memory, failed allocating transient memory, string too long for LCS"));
    }

    let mut lengths = vec![0u32; (a.len() + 1) * width];
    for i in 1..=a.len() {
        for j in 1..=b.len() {
            lengths[i * width + j] = match a[i - 1] == b[j - 1] {
                true => lengths[(i - 1) * width + j - 1] + 1,
                false => lengths[(i - 1) * width + j].max(lengths[i * width + j - 1]),
            };
        }
    }
    let length = lengths[a.len() * width + b.len()];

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
            if lengths[(i - 1) * width + j] > lengths[i * width + j - 1] {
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
