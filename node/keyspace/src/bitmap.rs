//! Bitmap commands, which treat a string as an array of bits. Bit 0 is the most significant bit of the first byte.

use super::collection::{SlotLock, error, is};
use super::string::{STRING_BYTES_MAX, splice};
use crate::events::EventClass;
use crate::number::parse_integer;
use crate::{Context, string_of};
use dcache_engine::{Class, ValueRef};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;

/// Maximum length of a string, in bits.
const BITS_MAX: u64 = STRING_BYTES_MAX as u64 * 8;

fn bit_offset(text: &[u8], width: Option<u64>) -> Result<u64, WireError> {
    let invalid = || error("bit offset is not an integer or out of range");
    let (text, factor) = match (text, width) {
        ([b'#', digits @ ..], Some(width)) => (digits, width),
        _ => (text, 1),
    };
    let offset = parse_integer(text).and_then(|number| u64::try_from(number).ok()).ok_or_else(invalid)?;
    offset.checked_mul(factor).filter(|offset| *offset < BITS_MAX).ok_or_else(invalid)
}

fn bit_at(bytes: &[u8], offset: u64) -> bool {
    bytes.get((offset / 8) as usize).is_some_and(|byte| byte & (0x80 >> (offset % 8)) != 0)
}

/// Applies `change` to part of the string at `key`, creating the string or zero-padding it to `bytes` bytes if
/// necessary.
///
/// `change` receives the bytes from offset `first` up to `bytes`, or up to `last` as far as the string already extends.
fn change<R>(
    context: &Context<'_>,
    key: &[u8],
    (first, bytes, last): (usize, usize, usize),
    change: impl Fn(&mut [u8]) -> R,
) -> Result<R, WireError> {
    let namespace = context.namespace_of(key);
    let changed = |value: &[u8]| {
        let end = bytes.max(last.min(value.len()));
        let mut part = value.get(first..end.min(value.len())).unwrap_or_default().to_vec();
        part.resize(end - first, 0);
        let result = change(&mut part);
        let is_other = value.get(first..end) != Some(&part);
        (part, is_other, result)
    };
    let of_value = |value: &[u8]| {
        let (part, is_other, result) = changed(value);
        Ok((first, if is_other { part } else { Vec::new() }, (is_other, result)))
    };

    let (is_other, result) = match splice(context, key, namespace, of_value)? {
        Some((_, done)) => done,
        None => {
            let before =
                context.lock(key).peek(context.database, key, context.now_ms).map(|entry| entry.value().bytes());
            let length = bytes.max(before.unwrap_or(0) as usize);
            let mut guard = context.reserve_for_built(key, length, length)?;

            let (mut value, expires_at_ms) = match guard.peek(context.database, key, context.now_ms) {
                Some(entry) => (string_of(entry.value())?.to_vec(), entry.expires_at_ms()),
                None => (Vec::new(), context.expiry_of_write(namespace, None)),
            };

            let (part, is_other, result) = changed(&value);
            value.resize(value.len().max(first + part.len()), 0);
            value[first..first + part.len()].copy_from_slice(&part);
            context.put_data(&mut guard, key, &value, expires_at_ms, namespace)?;
            (is_other, result)
        }
    };

    if is_other {
        context.notify(EventClass::STRING, "setbit", key);
    }
    Ok(result)
}

/// Implements `SETBIT key offset value`.
pub fn setbit(context: &mut Context<'_>) -> Result<(), WireError> {
    let offset = bit_offset(context.arg(2), None)?;
    let bit = match context.arg(3) {
        b"0" => false,
        b"1" => true,
        _ => return Err(error("bit is not an integer or out of range")),
    };

    let at = (offset / 8) as usize;
    let was_set = change(context, context.arg(1), (at, at + 1, at + 1), |bytes| {
        let mask = 0x80 >> (offset % 8);
        let was_set = bytes[0] & mask != 0;
        bytes[0] = if bit { bytes[0] | mask } else { bytes[0] & !mask };
        was_set
    })?;

    context.reply.integer(i64::from(was_set));
    Ok(())
}

/// Implements `GETBIT key offset`.
pub fn getbit(context: &mut Context<'_>) -> Result<(), WireError> {
    let offset = bit_offset(context.arg(2), None)?;
    let key = context.arg(1);

    let mut guard = context.lock(key);
    let bit = match context.value(&mut guard, key) {
        Some(value) => bit_at(string_of(value)?, offset),
        None => false,
    };

    context.reply.integer(i64::from(bit));
    Ok(())
}

/// The range argument of `BITCOUNT` and `BITPOS`, in bytes or bits.
struct Range {
    first: i64,
    last: i64,
    has_last: bool,
    is_in_bits: bool,
}

impl Range {
    /// Parses `[start [end [BYTE|BIT]]]`. If `unit_first` is set, an invalid unit is reported before an invalid end.
    fn parse(args: Args<'_>, unit_first: bool) -> Result<Range, WireError> {
        if args.len() > 3 {
            return Err(WireError::Syntax);
        }

        let number = |at: usize| parse_integer(&args[at]).ok_or(WireError::NotInteger);
        let mut range = Range { first: 0, last: -1, has_last: args.len() > 1, is_in_bits: false };
        if !args.is_empty() {
            range.first = number(0)?;
        }
        if !unit_first && args.len() > 1 {
            range.last = number(1)?;
        }

        if let Some(unit) = args.get(2) {
            range.is_in_bits = match unit {
                _ if is(unit, "bit") => true,
                _ if is(unit, "byte") => false,
                _ => return Err(WireError::Syntax),
            };
        }
        if args.len() > 1 {
            range.last = number(1)?;
        }

        Ok(range)
    }

    /// Returns the bit offsets that this range covers in a string of length `bytes`.
    fn bits(&self, bytes: usize) -> std::ops::Range<u64> {
        let total = bytes as i64 * if self.is_in_bits { 8 } else { 1 };
        let from_end = |index: i64| if index < 0 { index.saturating_add(total).max(0) } else { index };
        let first = from_end(self.first);
        let last = from_end(self.last).min(total - 1);
        if first > last {
            return 0..0;
        }

        let factor = if self.is_in_bits { 1 } else { 8 };
        first as u64 * factor..(last as u64 + 1) * factor
    }
}

/// Implements `BITCOUNT key [start end [BYTE|BIT]]`.
pub fn bitcount(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    if context.args.len() == 3 {
        return Err(WireError::Syntax);
    }
    let range = Range::parse(context.args.from(2), false)?;
    // Only `BITCOUNT` treats a reversed negative range as empty. `BITPOS` may clamp it to the first byte.
    let is_nothing = range.first < 0 && range.last < 0 && range.first > range.last;

    let mut guard = context.lock(key);
    let bytes = match context.value(&mut guard, key) {
        Some(value) => string_of(value)?,
        None => b"",
    };

    let bits = if is_nothing { 0..0 } else { range.bits(bytes.len()) };
    let first = (bits.start / 8) as usize;
    let end = bits.end.div_ceil(8) as usize;
    let mut count = count_ones(&bytes[first..end.max(first)]);
    // Subtract the bits of the first and last byte that lie outside the range.
    let outside = (bits.start / 8 * 8..bits.start).chain(bits.end..bits.end.next_multiple_of(8));
    count -= outside.filter(|offset| bit_at(bytes, *offset)).count() as u64;

    context.reply.integer(if bits.is_empty() { 0 } else { count as i64 });
    Ok(())
}

fn count_ones(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let in_words: u64 = words.iter().map(|word| u64::from(u64::from_ne_bytes(*word).count_ones())).sum();
    let in_rest: u64 = rest.iter().map(|byte| u64::from(byte.count_ones())).sum();
    in_words + in_rest
}

/// Returns the number of leading `bytes` that equal `filler`.
fn count_leading(filler: u8, bytes: &[u8]) -> usize {
    const BLOCK: usize = 128;

    // A block is compared without an early exit, so that the compiler uses vector instructions.
    let is_filled = |block: &&[u8; BLOCK]| block.iter().fold(0, |differing, byte| differing | (byte ^ filler)) == 0;
    let in_blocks = bytes.as_chunks().0.iter().take_while(is_filled).count() * BLOCK;
    in_blocks + bytes[in_blocks..].iter().take_while(|byte| **byte == filler).count()
}

/// Implements `BITPOS key bit [start [end [BYTE|BIT]]]`.
pub fn bitpos(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let wanted = match parse_integer(context.arg(2)).ok_or(WireError::NotInteger)? {
        0 => false,
        1 => true,
        _ => return Err(error("The bit argument must be 1 or 0.")),
    };
    let range = Range::parse(context.args.from(3), true)?;

    let mut guard = context.lock(key);
    let Some(value) = context.value(&mut guard, key) else {
        context.reply.integer(if wanted { -1 } else { 0 });
        return Ok(());
    };

    let bytes = string_of(value)?;
    let bits = range.bits(bytes.len());
    let passed = if wanted { 0 } else { 0xff };
    let mut offset = bits.start;
    let mut found = None;
    while offset < bits.end && found.is_none() {
        if offset % 8 == 0 && bytes[(offset / 8) as usize] == passed {
            let rest = &bytes[(offset / 8) as usize..bits.end.div_ceil(8) as usize];
            offset += 8 * count_leading(passed, rest) as u64;
            continue;
        }
        found = (bit_at(bytes, offset) == wanted).then_some(offset);
        offset += 1;
    }

    context.reply.integer(match found {
        Some(offset) => offset as i64,
        // Without an explicit end, the string is treated as padded with zeros on the right.
        None if !wanted && !range.has_last && !bits.is_empty() => bits.end as i64,
        None => -1,
    });
    Ok(())
}

/// Implements `BITOP AND|OR|XOR|NOT destkey key [key ...]`.
pub fn bitop(context: &mut Context<'_>) -> Result<(), WireError> {
    let operations = ["and", "or", "xor", "not"];
    let requested = context.arg(1);
    let target = context.arg(2);
    let operation = operations.into_iter().find(|name| is(requested, name)).ok_or(WireError::Syntax)?;
    if operation == "not" && context.args.len() != 4 {
        return Err(error("BITOP NOT must be called with a single source key."));
    }

    let mut result = Vec::new();
    let mut kept = SlotLock::new();
    for (index, key) in context.args.iter().skip(3).enumerate() {
        let source = context.value(kept.of(context, key), key).map_or(Ok(&[][..]), string_of)?;
        match operation {
            "not" => result.extend(source.iter().map(|byte| !byte)),
            _ if index == 0 => result.extend_from_slice(source),
            "and" => {
                combine(&mut result, source, |one, other| one & other);
                result[source.len()..].fill(0);
            }
            "or" => combine(&mut result, source, |one, other| one | other),
            _ => combine(&mut result, source, |one, other| one ^ other),
        }
    }
    drop(kept);

    let length = result.len();
    if result.is_empty() {
        context.delete_for_nothing(target)?;
    } else {
        let namespace = context.namespace_of(target);
        let mut guard = context.reserve_for_built(target, length, length)?;
        let expires_at_ms = context.expiry_of_write(namespace, None);
        guard.classify(Class::Data);
        context.put(&mut guard, target, ValueRef::String(&result), expires_at_ms, namespace)?;
        context.check_derived_value(&mut guard, target)?;
        context.notify(EventClass::STRING, "set", target);
    }

    context.reply.integer(length as i64);
    Ok(())
}

/// Applies `operation` to the bytes of `result` that `source` covers. A shorter `result` is padded with zeros first.
fn combine(result: &mut Vec<u8>, source: &[u8], operation: impl Fn(u8, u8) -> u8) {
    result.resize(result.len().max(source.len()), 0);
    for (byte, other) in result.iter_mut().zip(source) {
        *byte = operation(*byte, *other);
    }
}

/// The `OVERFLOW` mode of `BITFIELD`, applied when a value does not fit its field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

/// An integer field at a bit offset within a string.
#[derive(Clone, Copy)]
struct Field {
    offset: u64,
    width: u32,
    is_signed: bool,
}

impl Field {
    fn parse(kind: &[u8], offset: &[u8]) -> Result<Field, WireError> {
        let (width, is_signed) = field_kind(kind)?;
        Ok(Field { offset: bit_offset(offset, Some(u64::from(width)))?, width, is_signed })
    }

    fn bytes(&self) -> usize {
        (self.offset + u64::from(self.width)).div_ceil(8) as usize
    }

    fn get(&self, bytes: &[u8]) -> i128 {
        let bits = (0..u64::from(self.width))
            .fold(0u64, |value, bit| value << 1 | u64::from(bit_at(bytes, self.offset + bit)));
        self.of_bits(bits)
    }

    fn of_bits(&self, bits: u64) -> i128 {
        let value = i128::from(bits) & ((1i128 << self.width) - 1);
        let is_negative = self.is_signed && value >> (self.width - 1) != 0;
        if is_negative { value - (1i128 << self.width) } else { value }
    }

    fn set(&self, bytes: &mut [u8], value: i128) {
        for bit in 0..self.width {
            let offset = self.offset + u64::from(bit);
            let mask = 0x80u8 >> (offset % 8);
            let is_set = value >> (self.width - 1 - bit) & 1 != 0;
            let byte = &mut bytes[(offset / 8) as usize];
            *byte = if is_set { *byte | mask } else { *byte & !mask };
        }
    }

    /// Fits `value` into this field according to `overflow`. Returns `None` if it overflows in `Fail` mode.
    fn fitted(&self, value: i128, overflow: Overflow) -> Option<i128> {
        let (least, most) = match self.is_signed {
            true => (-(1i128 << (self.width - 1)), (1i128 << (self.width - 1)) - 1),
            false => (0, (1i128 << self.width) - 1),
        };
        if (least..=most).contains(&value) {
            return Some(value);
        }

        match overflow {
            Overflow::Wrap => Some(self.of_bits(value as u64)),
            Overflow::Saturate => Some(value.clamp(least, most)),
            Overflow::Fail => None,
        }
    }
}

fn field_kind(kind: &[u8]) -> Result<(u32, bool), WireError> {
    let invalid =
        || error("Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.");
    let (is_signed, digits) = match kind {
        [b'i', digits @ ..] => (true, digits),
        [b'u', digits @ ..] => (false, digits),
        _ => return Err(invalid()),
    };

    let most = if is_signed { 64 } else { 63 };
    let width = parse_integer(digits).filter(|width| (1..=most).contains(width)).ok_or_else(invalid)?;
    Ok((width as u32, is_signed))
}

enum Act {
    Get,
    Set(i64),
    Add(i64),
}

/// Implements `BITFIELD`, with its `GET`, `SET`, `INCRBY` and `OVERFLOW` subcommands.
pub fn bitfield(context: &mut Context<'_>) -> Result<(), WireError> {
    act_on_fields(context, false)
}

/// Implements `BITFIELD_RO`, the read-only variant of `BITFIELD`.
pub fn bitfield_ro(context: &mut Context<'_>) -> Result<(), WireError> {
    act_on_fields(context, true)
}

fn act_on_fields(context: &mut Context<'_>, only_gets: bool) -> Result<(), WireError> {
    let mut overflow = Overflow::Wrap;
    let mut acts: Vec<(Field, Act, Overflow)> = Vec::new();
    let mut at = 2;
    while let Some(arg) = context.args.get(at) {
        let left = context.args.len() - at - 1;
        if is(arg, "get") && left >= 2 {
            acts.push((Field::parse(context.arg(at + 1), context.arg(at + 2))?, Act::Get, overflow));
            at += 3;
        } else if (is(arg, "set") || is(arg, "incrby")) && left >= 3 {
            let field = Field::parse(context.arg(at + 1), context.arg(at + 2))?;
            if only_gets {
                return Err(error("BITFIELD_RO only supports the GET subcommand"));
            }
            let number = parse_integer(context.arg(at + 3)).ok_or(WireError::NotInteger)?;
            let act = if is(arg, "set") { Act::Set(number) } else { Act::Add(number) };
            acts.push((field, act, overflow));
            at += 4;
        } else if is(arg, "overflow") && left >= 1 {
            overflow = match context.arg(at + 1) {
                arg if is(arg, "wrap") => Overflow::Wrap,
                arg if is(arg, "sat") => Overflow::Saturate,
                arg if is(arg, "fail") => Overflow::Fail,
                _ => return Err(error("Invalid OVERFLOW type specified")),
            };
            at += 2;
        } else {
            return Err(WireError::Syntax);
        }
    }

    let key = context.arg(1);
    let writes = acts.iter().filter(|act| !matches!(act.1, Act::Get)).map(|act| act.0.bytes()).max();
    if writes.is_some_and(|bytes| bytes > STRING_BYTES_MAX) {
        return Err(error("bit offset is not an integer or out of range"));
    }

    let results: Vec<Option<i128>> = match writes {
        None => {
            let mut guard = context.lock(key);
            let bytes = match context.value(&mut guard, key) {
                Some(value) => string_of(value)?,
                None => b"",
            };
            acts.iter().map(|(field, ..)| Some(field.get(bytes))).collect()
        }
        Some(length) => {
            let first = acts.iter().map(|act| (act.0.offset / 8) as usize).min().unwrap_or(0).min(length);
            let last = acts.iter().map(|act| act.0.bytes()).max().unwrap_or(length);
            change(context, key, (first, length, last), |bytes| {
                let act = |(field, act, overflow): &(Field, Act, Overflow)| {
                    let field = Field { offset: field.offset - first as u64 * 8, ..*field };
                    let before = field.get(bytes);
                    let (value, returns_previous) = match act {
                        Act::Get => return Some(before),
                        // An unsigned field reinterprets a negative number as the `u64` with the same bits.
                        Act::Set(number) if !field.is_signed => (i128::from(*number as u64), true),
                        Act::Set(number) => (i128::from(*number), true),
                        Act::Add(by) => (before + i128::from(*by), false),
                    };

                    let after = field.fitted(value, *overflow)?;
                    field.set(bytes, after);
                    Some(if returns_previous { before } else { after })
                };
                acts.iter().map(act).collect()
            })?
        }
    };

    context.reply.array(results.len());
    for result in results {
        match result {
            Some(value) => context.reply.integer(value as i64),
            None => context.reply.null(),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_loops_see_every_byte() {
        for length in [1, 7, 8, 9, 127, 128, 129, 300] {
            assert_eq!(count_leading(0xff, &vec![0xff; length]), length);

            for index in 0..length {
                let mut bytes = vec![0xff; length];
                bytes[index] = 0xef;
                assert_eq!(count_leading(0xff, &bytes), index);
                assert_eq!(count_ones(&bytes), 8 * length as u64 - 1);
            }
        }
    }
}
