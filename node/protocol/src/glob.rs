//! Redis-compatible glob matching for `KEYS`, `SCAN MATCH` and `CONFIG GET`: `*`, `?`, `[a-z]`, `[^a]` and `\x`.
//!
//! Matching works on bytes, not characters. Every pattern element other than `*` consumes exactly one byte, so it is
//! enough to backtrack to the most recent `*`: if the text runs out after it, letting an earlier `*` consume more
//! cannot help. The worst case is therefore pattern length × text length, not exponential. A step budget limits it
//! further, and a match that exceeds the budget fails.

/// The case sensitivity of a match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Case {
    /// Bytes must match exactly.
    Sensitive,
    /// ASCII letters match in either case.
    Insensitive,
}

/// The fixed part of the step budget, worth a fraction of a millisecond. Each byte of pattern and text adds
/// [`STEPS_PER_BYTE`].
const STEPS: usize = 1 << 16;
const STEPS_PER_BYTE: usize = 16;

/// Returns a glob pattern that matches all keys that start with `prefix`, with special characters escaped.
pub fn glob_of_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut pattern = Vec::with_capacity(prefix.len() + 1);
    for &byte in prefix {
        if b"*?[]\\".contains(&byte) {
            pattern.push(b'\\');
        }
        pattern.push(byte);
    }
    pattern.push(b'*');
    pattern
}

/// Returns `true` if all of `text` matches `pattern`. Returns `false` if the step budget runs out.
#[inline]
pub fn matches(pattern: &[u8], text: &[u8], case: Case) -> bool {
    // Most patterns start with literal bytes, which rule out most keys.
    for (wanted, byte) in pattern.iter().zip(text) {
        if matches!(wanted, b'*' | b'?' | b'[' | b'\\') {
            break;
        }
        if !is_same(*wanted, *byte, case) {
            return false;
        }
    }

    matches_with_backtracking(pattern, text, case)
}

fn matches_with_backtracking(pattern: &[u8], text: &[u8], case: Case) -> bool {
    let mut budget = STEPS + STEPS_PER_BYTE * (pattern.len() + text.len());
    let mut at = 0;
    let mut taken = 0;
    // The backtracking point: the pattern position after the last `*`, and the text position where that `*` currently
    // ends.
    let mut star: Option<(usize, usize)> = None;

    loop {
        if pattern.get(at) == Some(&b'*') {
            at += 1;
            if at == pattern.len() {
                return true;
            }
            star = Some((at, taken));
            continue;
        }

        let (length, is_match) = match (at < pattern.len(), text.get(taken)) {
            (false, None) => return true,
            (true, None) => return false,
            (false, Some(_)) => (1, false),
            (true, Some(&byte)) => element(&pattern[at..], byte, case),
        };
        budget = match budget.checked_sub(length) {
            Some(left) => left,
            None => return false,
        };

        if is_match {
            at += length;
            taken += 1;
            continue;
        }

        let Some((behind, given)) = &mut star else { return false };
        *given += 1;
        at = *behind;
        taken = *given;
    }
}

/// Returns the length of the first element of `pattern`, and whether it matches `byte`. `pattern` must not be empty.
fn element(pattern: &[u8], byte: u8, case: Case) -> (usize, bool) {
    match pattern {
        [b'?', ..] => (1, true),
        [b'[', class @ ..] => {
            let (length, is_match) = in_class(class, byte, case);
            (length + 1, is_match)
        }
        [b'\\', escaped, ..] => (2, is_same(*escaped, byte, case)),
        _ => (1, is_same(pattern[0], byte, case)),
    }
}

/// Returns the length of a character class including its `]`, and whether it matches `byte`. An unterminated class
/// extends to the end of the pattern.
fn in_class(class: &[u8], byte: u8, case: Case) -> (usize, bool) {
    let negated = class.first() == Some(&b'^');
    let mut at = usize::from(negated);
    let mut found = false;
    let end = loop {
        match &class[at..] {
            [] => break at,
            [b']', ..] => break at + 1,
            [b'\\', escaped, ..] => {
                found |= *escaped == byte;
                at += 2;
            }
            [first, b'-', last, ..] => {
                found |= in_range(*first, *last, byte, case);
                at += 3;
            }
            [one, ..] => {
                found |= is_same(*one, byte, case);
                at += 1;
            }
        }
    };
    (end, found != negated)
}

/// Tests a range as Redis does: bytes are compared as signed values, and the bounds may be in either order.
fn in_range(first: u8, last: u8, byte: u8, case: Case) -> bool {
    let [first, last, byte] = [first, last, byte].map(|byte| folded(byte, case) as i8);
    (first.min(last)..=first.max(last)).contains(&byte)
}

#[inline]
fn is_same(one: u8, other: u8, case: Case) -> bool {
    folded(one, case) == folded(other, case)
}

#[inline]
fn folded(byte: u8, case: Case) -> u8 {
    match case {
        Case::Sensitive => byte,
        Case::Insensitive => byte.to_ascii_lowercase(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn is_match(pattern: &str, text: &str) -> bool {
        matches(pattern.as_bytes(), text.as_bytes(), Case::Sensitive)
    }

    #[test]
    fn each_pattern_element_matches_correctly() {
        for (pattern, text) in [
            ("", ""),
            ("*", ""),
            ("*", "abc"),
            ("a*", "a"),
            ("a**b", "ab"),
            ("a?c", "abc"),
            ("h[ae]llo", "hello"),
            ("h[^e]llo", "hallo"),
            ("h[a-c]llo", "hbllo"),
            ("h[c-a]llo", "hbllo"),
            ("h\\*llo", "h*llo"),
            ("h[\\]]llo", "h]llo"),
            ("h[a-", "ha"),
            ("[^a", "["),
            ("\\", "\\"),
            ("[[]", "["),
            ("user:*:name", "user:12:name"),
            ("*a*b*", "xaxbx"),
        ] {
            assert!(is_match(pattern, text), "{pattern} {text}");
        }
        for (pattern, text) in [
            ("", "a"),
            ("a", ""),
            ("?", ""),
            ("a?c", "ac"),
            ("h[^e]llo", "hello"),
            ("h[a-c]llo", "hdllo"),
            ("h\\*llo", "hello"),
            ("[", "["),
            ("[]", "]"),
            ("*b", "ba"),
            ("A", "a"),
        ] {
            assert!(!is_match(pattern, text), "{pattern} {text}");
        }
        assert!(matches(b"H[A-C]L*", b"hbllo", Case::Insensitive));
    }

    #[test]
    fn pathological_patterns_terminate() {
        let text = "a".repeat(100_000);
        assert!(!is_match(&"*a".repeat(5_000), "b"));
        assert!(!is_match(&format!("{}b", "a*".repeat(1_000)), &text));
        assert!(!is_match(&format!("*{}b", "a".repeat(50_000)), &text));
        assert!(!is_match(&format!("*{}", "[".repeat(50_000)), &text));
        assert!(is_match(&format!("*{}b", "a".repeat(200)), &format!("{}b", "a".repeat(400))));
    }

    /// Reference implementation that tries every possible length for every `*`.
    fn naive(pattern: &[u8], text: &[u8]) -> bool {
        match pattern {
            [] => text.is_empty(),
            [b'*', rest @ ..] => (0..=text.len()).any(|given| naive(rest, &text[given..])),
            _ => text.split_first().is_some_and(|(byte, left)| {
                let (length, is_match) = element(pattern, *byte, Case::Sensitive);
                is_match && naive(&pattern[length..], left)
            }),
        }
    }

    proptest! {
        #[test]
        fn matches_naive_implementation(pattern in "[*?ab\\[\\]^\\\\-]{0,10}", text in "[ab\\[-]{0,10}") {
            prop_assert_eq!(is_match(&pattern, &text), naive(pattern.as_bytes(), text.as_bytes()));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(pattern in prop::collection::vec(any::<u8>(), 0..40), text in prop::collection::vec(any::<u8>(), 0..40)) {
            matches(&pattern, &text, Case::Insensitive);
        }
    }
}
