//! `INCREX`, which adds to a number within bounds and sets its expiry.

use super::{Expiry, FLOAT_BYTES, put_computed};
use crate::collection::{error, is};
use crate::events::EventClass;
use crate::number::{Extended, PRINTED_BYTES_MAX, parse_integer};
use crate::{Context, string_of};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Version;

/// Implements `INCREX key [BYINT n | BYFLOAT n] [SATURATE] [LBOUND n] [UBOUND n] [expiry] [ENX]`. Replies with the new
/// value and the increment that was applied.
pub fn increx(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let options = Options::parse(context.args)?;
    let requested_ms = options.expiry.at_ms(context, "increx")?;
    let namespace = context.namespace_of(key);
    let is_float = matches!(options.step, Step::Float(..));

    let mut reserve = FLOAT_BYTES;
    let sum = loop {
        let mut guard = context.reserve_and_lock(key, namespace, reserve)?;
        let (value, before) = match guard.peek(context.database, key, context.now_ms) {
            Some(entry) => (string_of(entry.value())?, Some(entry.expires_at_ms())),
            None => (&b"0"[..], None),
        };

        let sum = options.step.add_to(value, options.saturates)?;
        if sum.applied.is_none() {
            break sum;
        }
        if sum.value.len() > reserve {
            reserve = PRINTED_BYTES_MAX;
            continue;
        }

        let had_ttl = before.flatten().is_some();
        let requested_ms = requested_ms.filter(|_| !(options.only_first_ttl && had_ttl));
        let expires_at_ms = match (&options.expiry, requested_ms, before) {
            (Expiry::Persist, ..) => context.expiry_within(namespace, None),
            (_, None, Some(kept_ms)) => kept_ms,
            _ => context.expiry_of_write(namespace, requested_ms),
        };
        let expires_at_ms = match before {
            Some(_) => context.expiry_within_deadline(&guard, key, expires_at_ms),
            None => expires_at_ms,
        };

        if expires_at_ms.is_some_and(|at_ms| at_ms <= context.now_ms) {
            if context.remove(&mut guard, key)? && before.is_some() {
                context.notify(EventClass::GENERIC, "del", key);
            }
            break sum;
        }

        let event = if is_float { "incrbyfloat" } else { "incrby" };
        put_computed(context, &mut guard, key, sum.value.as_bytes(), expires_at_ms, namespace, event)?;
        if requested_ms.is_some() {
            context.notify(EventClass::GENERIC, "expire", key);
        } else if had_ttl && expires_at_ms.is_none() {
            context.notify(EventClass::GENERIC, "persist", key);
        }
        break sum;
    };

    context.reply.array(2);
    for number in [&sum.value, sum.applied.as_deref().unwrap_or("0")] {
        match (is_float, context.reply.version()) {
            (true, Version::Resp2) => context.reply.bulk(number),
            // `Reply::double` would round the number to an `f64`.
            _ => {
                let marker = if is_float { "," } else { ":" };
                context.reply.raw(marker.as_bytes());
                context.reply.raw(number.as_bytes());
                context.reply.raw(b"\r\n");
            }
        }
    }
    Ok(())
}

struct Options<'a> {
    step: Step,
    saturates: bool,
    expiry: Expiry<'a>,
    /// Whether a key that has a TTL keeps it (`ENX`).
    only_first_ttl: bool,
}

/// An increment, with the lower and upper bound of the result.
#[derive(Clone, Copy)]
enum Step {
    Integer(i64, [i64; 2]),
    Float(Extended, [Ranked; 2]),
}

/// A float with its [`Extended::rank`], which also records the sign of an infinity.
#[derive(Clone, Copy)]
struct Ranked {
    value: Extended,
    rank: i128,
}

/// The result of an increment, as decimal text.
struct Sum {
    value: String,
    /// The difference from the previous value. `None` if the increment was rejected.
    applied: Option<String>,
}

impl<'a> Options<'a> {
    fn parse(args: Args<'a>) -> Result<Options<'a>, WireError> {
        let mut by_integer = None;
        let mut by_float = None;
        let mut lower = None;
        let mut upper = None;
        let mut saturates = false;
        let mut only_first_ttl = false;
        let mut expiry = Expiry::None;

        let mut args = args.from(2).iter();
        while let Some(arg) = args.next() {
            let mut operand = || args.next().ok_or(WireError::Syntax);
            let has_increment = by_integer.is_some() || by_float.is_some();
            if is(arg, "byint") && !has_increment {
                by_integer = Some(integer("Increment", operand()?)?);
            } else if is(arg, "byfloat") && !has_increment {
                by_float = Some(finite(float("Increment", operand()?)?.value, "BYFLOAT increment cannot be Infinity")?);
            } else if is(arg, "lbound") && lower.is_none() {
                lower = Some(operand()?);
            } else if is(arg, "ubound") && upper.is_none() {
                upper = Some(operand()?);
            } else if is(arg, "saturate") && !saturates {
                saturates = true;
            } else if is(arg, "enx") && !only_first_ttl && !matches!(expiry, Expiry::Persist) {
                only_first_ttl = true;
            } else if !matches!(expiry, Expiry::None) {
                return Err(WireError::Syntax);
            } else if is(arg, "persist") && !only_first_ttl {
                expiry = Expiry::Persist;
            } else {
                expiry = expiry.successor(arg, operand()?).ok_or(WireError::Syntax)?;
            }
        }

        let (step, is_ordered) = if let Some(by) = by_float {
            let lower = lower.map_or(Ok(Ranked::new(Extended::MAX.negated(), true)), |text| float("LBOUND", text))?;
            let upper = upper.map_or(Ok(Ranked::new(Extended::MAX, false)), |text| float("UBOUND", text))?;
            (Step::Float(by, [lower, upper]), lower.rank <= upper.rank)
        } else {
            let lower = lower.map_or(Ok(i64::MIN), |text| integer("LBOUND", text))?;
            let upper = upper.map_or(Ok(i64::MAX), |text| integer("UBOUND", text))?;
            (Step::Integer(by_integer.unwrap_or(1), [lower, upper]), lower <= upper)
        };

        if !is_ordered {
            return Err(error("LBOUND can't be greater than UBOUND"));
        }
        if only_first_ttl && matches!(expiry, Expiry::None) {
            return Err(error("ENX flag requires an expiration"));
        }
        Ok(Options { step, saturates, expiry, only_first_ttl })
    }
}

impl Step {
    /// Adds the increment to the number in `text`. A result beyond a bound is rejected, or clamped if `saturates` is set.
    fn add_to(self, text: &[u8], saturates: bool) -> Result<Sum, WireError> {
        match self {
            Step::Integer(by, [lower, upper]) => {
                let value = parse_integer(text).ok_or(WireError::NotInteger)?;
                let clamped = value.saturating_add(by).clamp(lower, upper);
                if !saturates && value.checked_add(by) != Some(clamped) {
                    return Ok(Sum { value: value.to_string(), applied: None });
                }

                let applied = clamped.checked_sub(value).ok_or_else(|| error("applied increment would overflow"))?;
                Ok(Sum { value: clamped.to_string(), applied: Some(applied.to_string()) })
            }
            Step::Float(by, [lower, upper]) => {
                let value = finite(Extended::parse(text).ok_or(WireError::NotFloat)?, "value cannot be Infinity")?;
                let sum = Ranked::new(value.plus(by), by.rank() < 0);
                let exceeded = (sum.rank < lower.rank).then_some(lower).or((sum.rank > upper.rank).then_some(upper));
                if !saturates && (exceeded.is_some() || sum.value.is_infinite()) {
                    return Ok(Sum { value: value.to_text(), applied: None });
                }

                let clamped = exceeded.unwrap_or(sum).value;
                let applied = finite(clamped.plus(value.negated()), "applied increment would be Infinity")?;
                Ok(Sum { value: clamped.to_text(), applied: Some(applied.to_text()) })
            }
        }
    }
}

impl Ranked {
    fn new(value: Extended, is_negative: bool) -> Ranked {
        Ranked { value, rank: if value.is_infinite() && is_negative { i128::MIN } else { value.rank() } }
    }
}

fn integer(name: &str, text: &[u8]) -> Result<i64, WireError> {
    parse_integer(text).ok_or_else(|| error(format!("{name} is not an integer or out of range")))
}

fn float(name: &str, text: &[u8]) -> Result<Ranked, WireError> {
    let value = Extended::parse(text).ok_or_else(|| error(format!("{name} is not a valid float")))?;
    Ok(Ranked::new(value, text.starts_with(b"-")))
}

fn finite(value: Extended, message: &str) -> Result<Extended, WireError> {
    if value.is_infinite() { Err(error(message)) } else { Ok(value) }
}
