//! Redis-compatible numbers in values: strict 64-bit integers, and the arithmetic of `INCRBYFLOAT`.
//!
//! Redis adds floats as `long double`, which has a 64-bit mantissa on x86, and prints 17 decimals. With `f64`, the last
//! digits would differ. [`Extended`] implements that format in software: parsing and printing use exact arithmetic, and
//! addition rounds to nearest, ties to even. Values below 2^-16382 keep more precision than on x86, but are too small
//! to affect the printed decimals.
//!
//! Input of [`TEXT_BYTES_MAX`] bytes or more is rejected, which bounds all work in this module.

use std::cmp::Ordering;

pub use dcache_protocol::resp::parse::parse_integer;

/// Exclusive limit on the length of a number's text, as in Redis (`MAX_LONG_DOUBLE_CHARS`).
pub const TEXT_BYTES_MAX: usize = 5 * 1024;

/// Maximum printed length of an [`Extended`]: the 4933 digits of the largest value, plus a sign.
pub const PRINTED_BYTES_MAX: usize = 4934;

/// A floating-point number with a 64-bit mantissa, like x86's `long double`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extended {
    /// The value `mantissa × 2^exponent`, negated if `negative`.
    Finite {
        /// Whether the value is negative.
        negative: bool,
        /// The normalized mantissa. Its top bit is set unless it is 0.
        mantissa: u64,
        /// The binary exponent of the mantissa's lowest bit.
        exponent: i32,
    },
    /// Infinity of either sign, or any value that is out of range.
    Infinite,
}

/// The range of binary exponents, measured at the mantissa's top bit. Larger values overflow and smaller ones
/// underflow.
const EXPONENT_MAX: i32 = 16383;
const EXPONENT_MIN: i32 = -16446;

/// Number of decimal places printed.
const DECIMALS: u32 = 17;

impl Extended {
    /// The largest finite value.
    pub(crate) const MAX: Extended =
        Extended::Finite { negative: false, mantissa: u64::MAX, exponent: EXPONENT_MAX - 63 };

    pub(crate) const ZERO: Extended = Extended::Finite { negative: false, mantissa: 0, exponent: 0 };

    /// Parses all of `text` like C's `strtold`. Returns `None` for invalid syntax, NaN, overflow or underflow.
    pub fn parse(text: &[u8]) -> Option<Extended> {
        if text.len() >= TEXT_BYTES_MAX {
            return None;
        }

        let (negative, unsigned) = match text {
            [b'-', rest @ ..] => (true, rest),
            [b'+', rest @ ..] => (false, rest),
            _ => (false, text),
        };
        if unsigned.eq_ignore_ascii_case(b"inf") || unsigned.eq_ignore_ascii_case(b"infinity") {
            return Some(Extended::Infinite);
        }

        let (base, digits) = match unsigned {
            [b'0', b'x' | b'X', rest @ ..] => (16, rest),
            _ => (10, unsigned),
        };
        let Scanned { mantissa, digits, exponent } = scan(digits, base)?;
        if mantissa.is_zero() {
            return Some(Extended::ZERO);
        }

        let (numerator, denominator) = if base == 16 {
            if exponent.unsigned_abs() > 40_000 {
                return None;
            }
            power(mantissa, 2, exponent)
        } else {
            // Beyond these limits the value is out of range regardless of its digits. They also keep the powers of ten
            // small.
            if digits + exponent > 4940 || digits + exponent < -4960 {
                return None;
            }
            power(mantissa, 10, exponent)
        };

        divide(negative, numerator, denominator).filter(|value| *value != Extended::Infinite)
    }

    /// Converts to the nearest `f64`.
    pub fn to_f64(self) -> f64 {
        match self {
            Extended::Finite { negative, mantissa, exponent } => {
                // Scale in two steps, because 2^exponent may be out of range even if the product is not.
                let size = mantissa as f64 * 2f64.powi(exponent / 2) * 2f64.powi(exponent - exponent / 2);
                if negative { -size } else { size }
            }
            Extended::Infinite => f64::INFINITY,
        }
    }

    /// Returns the sum, rounded to nearest with ties to even.
    pub fn plus(self, other: Extended) -> Extended {
        if self.is_infinite() || other.is_infinite() {
            return Extended::Infinite;
        }

        let (large, small) = if self.magnitude() >= other.magnitude() { (self, other) } else { (other, self) };
        let Extended::Finite { negative, mantissa: large, exponent } = large else { return Extended::Infinite };
        let Extended::Finite { negative: small_negative, mantissa: small, exponent: small_exponent } = small else {
            return Extended::Infinite;
        };
        if small == 0 {
            return Extended::Finite { negative, mantissa: large, exponent };
        }

        // Keep 63 guard bits below the mantissa and one carry bit above it. Bits that are shifted out only set a sticky
        // bit.
        let large = u128::from(large) << 63;
        let small = u128::from(small) << 63;
        let distance = exponent.abs_diff(small_exponent);
        let shifted = small.checked_shr(distance).unwrap_or(0);
        let lost = shifted.checked_shl(distance).unwrap_or(0) != small;
        let small = shifted | u128::from(lost);

        let sum = if negative == small_negative { large + small } else { large - small };
        rounded(negative, sum, exponent - 63, false)
    }

    /// Returns the value with the opposite sign.
    pub(crate) fn negated(mut self) -> Extended {
        if let Extended::Finite { negative, mantissa: 1.., .. } = &mut self {
            *negative = !*negative;
        }
        self
    }

    /// Returns a number that orders values. Infinity counts as positive.
    pub(crate) fn rank(self) -> i128 {
        match self {
            Extended::Finite { mantissa: 0, .. } => 0,
            Extended::Finite { negative, mantissa, exponent } => {
                let size = i128::from(exponent.abs_diff(i32::MIN)) << 64 | i128::from(mantissa);
                if negative { -size } else { size }
            }
            Extended::Infinite => i128::MAX,
        }
    }

    /// Returns whether the value is infinite or out of range.
    pub fn is_infinite(self) -> bool {
        self == Extended::Infinite
    }

    /// Returns a key that orders values by absolute value.
    fn magnitude(self) -> (bool, i32, u64) {
        match self {
            Extended::Finite { mantissa: 0, .. } => (false, i32::MIN, 0),
            Extended::Finite { mantissa, exponent, .. } => (false, exponent, mantissa),
            Extended::Infinite => (true, 0, 0),
        }
    }

    /// Formats the value with up to 17 decimals, without trailing zeros or an exponent. Infinity is printed as `inf`.
    pub fn to_text(self) -> String {
        let Extended::Finite { negative, mantissa, exponent } = self else { return "inf".into() };
        let text = if exponent >= 0 {
            let mut whole = Natural::from(mantissa);
            whole.shift_left(exponent.unsigned_abs());
            whole.into_decimal()
        } else {
            // The product is at most 2^64 × 10^17 < 2^121, so it cannot overflow.
            let scaled = u128::from(mantissa) * 10u128.pow(DECIMALS);
            let scaled = shift_right_rounded(scaled, exponent.unsigned_abs(), false);
            let unit = 10u128.pow(DECIMALS);
            let decimals = format!("{:017}", scaled % unit);
            let decimals = decimals.trim_end_matches('0');
            let point = if decimals.is_empty() { "" } else { "." };
            format!("{}{point}{decimals}", scaled / unit)
        };

        if negative && text != "0" { format!("-{text}") } else { text }
    }
}

/// A scanned number with the value `mantissa × 10^exponent`, or `mantissa × 2^exponent` for hexadecimal input.
struct Scanned {
    mantissa: Natural,
    /// Number of significant digits, excluding leading zeros.
    digits: i64,
    exponent: i64,
}

fn scan(text: &[u8], base: u32) -> Option<Scanned> {
    let mut mantissa = Natural::default();
    let mut digits = 0i64;
    let mut exponent = 0i64;
    let mut any = false;
    let mut after_point = false;
    let mut at = 0;
    while let Some(&byte) = text.get(at) {
        if byte == b'.' && !after_point {
            after_point = true;
        } else if let Some(digit) = char::from(byte).to_digit(base) {
            any = true;
            mantissa.multiply_add(base, digit);
            digits += i64::from(!mantissa.is_zero());
            exponent -= i64::from(after_point);
        } else {
            break;
        }
        at += 1;
    }
    if !any {
        return None;
    }

    let bits_of_digit = if base == 16 { 4 } else { 1 };
    exponent *= bits_of_digit;
    match (&text[at..], base) {
        ([], _) => {}
        ([b'e' | b'E', given @ ..], 10) | ([b'p' | b'P', given @ ..], 16) => exponent += scan_exponent(given)?,
        _ => return None,
    }

    Some(Scanned { mantissa, digits, exponent })
}

/// Parses a signed decimal exponent. Its magnitude saturates at one million, which is out of range for any number.
fn scan_exponent(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text {
        [b'-', rest @ ..] => (true, rest),
        [b'+', rest @ ..] => (false, rest),
        _ => (false, text),
    };
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }

    let size = digits.iter().fold(0i64, |size, digit| (size * 10 + i64::from(digit - b'0')).min(1_000_000));
    Some(if negative { -size } else { size })
}

/// Returns `mantissa × base^exponent` as a numerator and a denominator. The caller limits `exponent` to a few tens of
/// thousands.
fn power(mut mantissa: Natural, base: u32, exponent: i64) -> (Natural, Natural) {
    let mut denominator = Natural::from(1);
    let scaled = if exponent >= 0 { &mut mantissa } else { &mut denominator };
    if base == 2 {
        scaled.shift_left(exponent.unsigned_abs() as u32);
    } else {
        for _ in 0..exponent.unsigned_abs() {
            scaled.multiply_add(base, 0);
        }
    }
    (mantissa, denominator)
}

/// Returns the quotient rounded to a 64-bit mantissa, or `None` if it underflows.
fn divide(negative: bool, mut numerator: Natural, mut denominator: Natural) -> Option<Extended> {
    // Normalize so that 1/2 < numerator / denominator < 2. Then 67 steps of long division yield at least 66 bits.
    let shift = numerator.bits() as i32 - denominator.bits() as i32;
    let shorter = if shift >= 0 { &mut denominator } else { &mut numerator };
    shorter.shift_left(shift.unsigned_abs());

    let mut quotient: u128 = 0;
    for _ in 0..67 {
        quotient <<= 1;
        if numerator.compare(&denominator) != Ordering::Less {
            numerator.subtract(&denominator);
            quotient |= 1;
        }
        numerator.shift_left(1);
    }

    let value = rounded(negative, quotient, shift - 66, !numerator.is_zero());
    match value {
        Extended::Finite { exponent, .. } if exponent + 63 < EXPONENT_MIN => None,
        _ => Some(value),
    }
}

/// Rounds `value × 2^exponent` to a 64-bit mantissa, with ties to even. `inexact` means that the true value is slightly
/// larger than `value`.
fn rounded(negative: bool, value: u128, exponent: i32, inexact: bool) -> Extended {
    if value == 0 {
        return Extended::ZERO;
    }

    let bits = 128 - value.leading_zeros();
    let (mantissa, exponent) = if bits <= 64 {
        let shift = 64 - bits;
        ((value << shift) as u64, exponent - shift as i32)
    } else {
        let dropped = bits - 64;
        let kept = shift_right_rounded(value, dropped, inexact);
        match u64::try_from(kept) {
            Ok(mantissa) => (mantissa, exponent + dropped as i32),
            Err(_) => (1 << 63, exponent + dropped as i32 + 1),
        }
    };

    if exponent + 63 > EXPONENT_MAX { Extended::Infinite } else { Extended::Finite { negative, mantissa, exponent } }
}

/// Returns `value / 2^bits`, rounded to nearest with ties to even. If `inexact` is set, the true value is slightly
/// larger, so a tie rounds up.
fn shift_right_rounded(value: u128, bits: u32, inexact: bool) -> u128 {
    if bits == 0 || bits > 127 {
        // Shifts by more than 127 bits only occur for values below 2^121, which round to 0.
        return if bits == 0 { value } else { 0 };
    }

    let kept = value >> bits;
    let rest = value & ((1 << bits) - 1);
    let half = 1 << (bits - 1);
    kept + u128::from(rest > half || (rest == half && (inexact || kept & 1 == 1)))
}

/// An arbitrary-precision unsigned integer, stored as little-endian 32-bit limbs. The most significant limb is never 0.
#[derive(Clone, Debug, Default)]
struct Natural(Vec<u32>);

impl From<u64> for Natural {
    fn from(value: u64) -> Natural {
        let mut natural = Natural(vec![value as u32, (value >> 32) as u32]);
        natural.trim();
        natural
    }
}

impl Natural {
    fn trim(&mut self) {
        while self.0.last() == Some(&0) {
            self.0.pop();
        }
    }

    fn is_zero(&self) -> bool {
        self.0.is_empty()
    }

    fn bits(&self) -> usize {
        self.0.last().map_or(0, |top| self.0.len() * 32 - top.leading_zeros() as usize)
    }

    fn multiply_add(&mut self, factor: u32, addend: u32) {
        let mut carry = u64::from(addend);
        for limb in &mut self.0 {
            let product = u64::from(*limb) * u64::from(factor) + carry;
            *limb = product as u32;
            carry = product >> 32;
        }
        if carry > 0 {
            self.0.push(carry as u32);
        }
    }

    fn shift_left(&mut self, bits: u32) {
        if self.is_zero() {
            return;
        }
        if !bits.is_multiple_of(32) {
            self.multiply_add(1 << (bits % 32), 0);
        }
        self.0.splice(0..0, std::iter::repeat_n(0, bits as usize / 32));
    }

    fn compare(&self, other: &Natural) -> Ordering {
        self.0.len().cmp(&other.0.len()).then_with(|| self.0.iter().rev().cmp(other.0.iter().rev()))
    }

    /// Subtracts `other`, which must not be larger than `self`.
    fn subtract(&mut self, other: &Natural) {
        let mut borrow = false;
        for (at, limb) in self.0.iter_mut().enumerate() {
            let (less, under) = limb.overflowing_sub(other.0.get(at).copied().unwrap_or(0));
            let (less, under_again) = less.overflowing_sub(u32::from(borrow));
            *limb = less;
            borrow = under || under_again;
        }
        self.trim();
    }

    fn into_decimal(mut self) -> String {
        const CHUNK: u64 = 1_000_000_000;
        let mut chunks = Vec::new();
        while !self.is_zero() {
            let mut rest = 0;
            for limb in self.0.iter_mut().rev() {
                let value = rest << 32 | u64::from(*limb);
                *limb = (value / CHUNK) as u32;
                rest = value % CHUNK;
            }
            chunks.push(rest);
            self.trim();
        }

        let mut text = chunks.pop().unwrap_or(0).to_string();
        for chunk in chunks.iter().rev() {
            text.push_str(&format!("{chunk:09}"));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn text_of(text: &str) -> Option<String> {
        Extended::parse(text.as_bytes()).map(Extended::to_text)
    }

    fn sum(one: &str, other: &str) -> String {
        let parse = |text: &str| Extended::parse(text.as_bytes()).expect("a number");
        parse(one).plus(parse(other)).to_text()
    }

    /// The expected values are replies from a Redis server on x86-64.
    #[test]
    fn float_parsing_and_printing_match_redis() {
        let same = [
            ("3.0e3", "3000"),
            ("5.", "5"),
            (".5", "0.5"),
            ("+1", "1"),
            ("-0", "0"),
            ("0x10", "16"),
            ("0x1p-1", "0.5"),
        ];
        let rounded = [
            ("0.1", "0.1"),
            ("1e-17", "0.00000000000000001"),
            ("1e-18", "0"),
            ("5e-18", "0"),
            ("6e-18", "0.00000000000000001"),
            ("1e-4940", "0"),
            ("1e20", "100000000000000000000"),
            ("123456789.123456789123", "123456789.12345678912242875"),
            ("18446744073709551615", "18446744073709551615"),
            ("18446744073709551617", "18446744073709551616"),
            ("1e30", "1000000000000000000024696061952"),
        ];
        for (text, printed) in same.into_iter().chain(rounded) {
            assert_eq!(text_of(text).as_deref(), Some(printed), "{text}");
        }
        for text in
            ["", ".", "-", "1e", "1e+", " 1", "1 ", "nan", "-nan", "1e5000", "1e-4960", "0x", "1..2", "1e3.0", "abc"]
        {
            assert_eq!(text_of(text), None, "{text}");
        }
        for text in ["inf", "-Infinity"] {
            assert_eq!(Extended::parse(text.as_bytes()), Some(Extended::Infinite), "{text}");
        }
        assert_eq!(text_of(&"1".repeat(TEXT_BYTES_MAX)), None);
        assert_eq!(text_of(&format!("1e{}", "9".repeat(4000))), None);
        assert_eq!(text_of(&format!("0.{}e5000", "0".repeat(5000))).as_deref(), Some("0"));
        assert_eq!(text_of(&format!("1{}e-5000", "0".repeat(5000))).as_deref(), Some("1"));
    }

    #[test]
    fn sums_match_redis() {
        assert_eq!(sum("10.5", "0.1"), "10.6");
        assert_eq!(sum("0.1", "0.2"), "0.3");
        assert_eq!(sum("5.0e3", "2.0e2"), "5200");
        assert_eq!(sum("1e20", "-1e20"), "0");
        assert_eq!(sum("1", "-1.5"), "-0.5");
        assert_eq!(sum("1e300", "1"), text_of("1e300").expect("a number"));
        assert_eq!(sum("18446744073709551615", "1"), "18446744073709551616");
        assert_eq!(sum("1e4932", "1e4932"), "inf");
        assert_eq!(sum("inf", "1"), "inf");
    }

    proptest! {
        #[test]
        fn integers_add_exactly(one in -(1i64 << 62)..1 << 62, other in -(1i64 << 62)..1 << 62) {
            prop_assert_eq!(sum(&one.to_string(), &other.to_string()), (one + other).to_string());
        }

        #[test]
        fn quarters_add_exactly(one in -1i64 << 50..1 << 50, other in -1i64 << 50..1 << 50) {
            let decimal = |n: i64| {
                let text = format!("{}{}.{:02}", if n < 0 { "-" } else { "" }, n.abs() / 4, n.abs() % 4 * 25);
                text.trim_end_matches('0').trim_end_matches('.').to_string()
            };
            prop_assert_eq!(sum(&decimal(one), &decimal(other)), decimal(one + other));
        }

        #[test]
        fn arbitrary_input_is_rejected_or_prints_parsably(text in "[-+0-9a-fA-FxXpPeE.infty]{0,40}") {
            if let Some(value) = Extended::parse(text.as_bytes()) {
                let printed = value.to_text();
                prop_assert!(value.is_infinite() || Extended::parse(printed.as_bytes()).is_some());
            }
        }
    }
}
