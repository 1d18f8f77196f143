//! Groups keys by name without configured patterns.
//!
//! Each key is split into segments, and a segment that varies from key to key is replaced by `*`.
//!
//! ```text
//! user:4711:profile  user:4712:profile  sess:0d3f9a11c2  ──►  user:*:profile  sess:*
//! ```

use std::collections::{BTreeMap, BTreeSet};

/// The characters that separate segments.
const BETWEEN: [char; 8] = [':', '/', '.', '-', '_', '|', '{', '}'];

/// Maximum number of distinct segments after the same prefix that are still treated as literal names.
const NAMES_MAX: usize = 20;

/// Maximum number of segments per key. The last segment holds the remainder of the key.
const PARTS_MAX: usize = 12;

/// A hexadecimal segment of at least this length is treated as an id rather than a word.
const HEX_MIN: usize = 8;

/// Returns the group of each name. The names must be distinct.
pub fn groups(names: &[&str]) -> Vec<String> {
    let mut groups = vec![String::new(); names.len()];
    let mut rests: Vec<Option<&str>> = names.iter().map(|name| Some(*name)).collect();

    for place in 0..PARTS_MAX {
        let is_last = place == PARTS_MAX - 1;
        let parts: Vec<Option<(&str, &str)>> = rests.iter().map(|rest| Some(cut((*rest)?, is_last))).collect();

        let mut seen: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for (group, part) in groups.iter().zip(&parts) {
            if let Some((part, _)) = part.filter(|(part, _)| !is_number(group, part)) {
                let seen = seen.entry(group).or_default();
                if seen.len() <= NAMES_MAX {
                    seen.insert(part);
                }
            }
        }

        // If there are too many distinct segments, those that end in a number may still share a stem.
        let is_many = |seen: &BTreeMap<&str, BTreeSet<&str>>, group: &str| {
            seen.get(group).is_some_and(|parts| parts.len() > NAMES_MAX)
        };
        let mut stems: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for (group, part) in groups.iter().zip(&parts) {
            if let Some((part, _)) = part.filter(|(part, _)| !is_number(group, part) && is_many(&seen, group)) {
                let stems = stems.entry(group).or_default();
                if stems.len() <= NAMES_MAX {
                    stems.insert(stem(part));
                }
            }
        }

        let written: Vec<Option<String>> = groups
            .iter()
            .zip(&parts)
            .map(|(group, part)| {
                let (part, _) = (*part)?;
                Some(match part {
                    part if is_number(group, part) || (is_many(&seen, group) && is_many(&stems, group)) => "*".into(),
                    part if is_many(&seen, group) && stem(part).len() < part.len() => format!("{}*", stem(part)),
                    part => part.into(),
                })
            })
            .collect();

        for (((group, part), written), rest) in groups.iter_mut().zip(parts).zip(written).zip(&mut rests) {
            let Some((_, after)) = part else { continue };
            let Some(written) = written else { continue };

            // Collapse a UUID or a date into a single `*`, despite its internal separators.
            let is_one = written == "*" && (group.ends_with("*-") || group.ends_with("*_"));
            if is_one {
                group.pop();
            } else {
                group.push_str(&written);
            }

            let mut letters = after.chars();
            *rest = letters.next().map(|between| {
                group.push(between);
                letters.as_str()
            });
        }

        if rests.iter().all(Option::is_none) {
            break;
        }
    }

    groups
}

/// Redacts a key that may contain personal data, keeping only the word before its first colon. The key's group would
/// not be safe to show, because a rare key forms its own group.
pub fn hidden(name: &str) -> String {
    let is_word = |word: &&str| word.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_' || byte == b'-');
    name.split_once(':').map(|(word, _)| word).filter(is_word).map_or_else(|| "*".into(), |word| format!("{word}:*"))
}

/// Splits off the first segment. The remainder starts with the separator.
fn cut(rest: &str, is_last: bool) -> (&str, &str) {
    match rest.find(BETWEEN).filter(|_| !is_last) {
        Some(at) => rest.split_at(at),
        None => (rest, ""),
    }
}

/// Returns `true` if `part` looks like an id: all decimal digits, or hexadecimal digits that are unlikely to be a word.
/// `group` is the pattern that precedes it.
fn is_number(group: &str, part: &str) -> bool {
    let is_hex = part.bytes().all(|byte| byte.is_ascii_hexdigit());
    // The middle segments of a UUID are short and may consist only of letters.
    let is_in_uuid = || part.len() == 4 && group.ends_with("*-");
    !part.is_empty()
        && (part.bytes().all(|byte| byte.is_ascii_digit()) || is_hex && (part.len() >= HEX_MIN || is_in_uuid()))
}

/// Strips trailing digits.
fn stem(part: &str) -> &str {
    part.trim_end_matches(|c: char| c.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varying_segments_become_wildcards() {
        let mut names: Vec<String> = (0..50).map(|n| format!("user:{n}:profile")).collect();
        names.extend((0..50).map(|n| format!("user:{n}:cart")));
        names.extend(
            (0..30).map(|n| format!("sess:{:08x}-{:04x}-4{:03x}-a{:03x}-{:012x}", n * 77777, n, n, n, n * 999)),
        );
        names.push("sess:facecccc-d86d-4abc-beef-abcdefabcdef".into());
        names.extend((0..30).map(|n| format!("item{n}")));
        names.extend(
            (0..30u8).map(|n| format!("by-name/{}{}", char::from(b'a' + n % 26), "xyzw".repeat(usize::from(n)))),
        );
        names.extend(["config:flags", "config:limits", "stats.2026-12-24.de", "{user1}:a", ":", ""].map(String::from));
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let found: std::collections::BTreeSet<String> = groups(&names).into_iter().collect();
        let expected = ["", ":", "by-name/*", "config:flags", "config:limits", "item*", "sess:*", "stats.*.de"];
        let expected = expected.into_iter().chain(["user:*:cart", "user:*:profile", "{user1}:a"]);
        assert_eq!(found, expected.map(String::from).collect());
    }

    #[test]
    fn hidden_name_keeps_at_most_first_word() {
        let names = ["user:ada:cart", "ada", "ada@example.org:cart", "4711:cart", "{ada}:cart", "rate_limit:10.0.0.1"];
        assert_eq!(names.map(hidden), ["user:*", "*", "*", "*", "*", "rate_limit:*"]);
    }

    #[test]
    fn every_name_gets_a_group() {
        let names = ["::::::::::::::::::::::::", "é:ü", "-", "a--b", "*", "1-2-3-4-5-6-7-8-9-10-11-12-13-14-x"];
        assert_eq!(groups(&names).len(), names.len());
        assert_eq!(groups(&["a--b", "1-2", "x"]), ["a--b", "*", "x"]);
    }
}
