//! Static check that a script's source bounds its running time, so that it needs no undo data on a worker.
//!
//! The check looks only at tokens. In a script without loops, function definitions or expensive library calls, each
//! statement runs at most once, so the script takes about as long as the commands that it calls. Names built at run
//! time are not detected; measured running times are a second safeguard ([`super::cache::Script::is_short`]).

/// Names that disqualify a script because they can repeat statements, compile code, scan a string many times or change
/// garbage collection.
const LONG: [&str; 21] = [
    "while",
    "for",
    "repeat",
    "function",
    "goto",
    "loadstring",
    "load",
    "dofile",
    "getfenv",
    "setfenv",
    "setmetatable",
    "_G",
    "rep",
    "find",
    "match",
    "gmatch",
    "gsub",
    "sort",
    "foreach",
    "foreachi",
    "collectgarbage",
];

/// Returns whether the Lua source contains nothing that can run for long.
pub(super) fn is_straight(text: &[u8]) -> bool {
    has_none_of(text, &LONG)
}

/// Returns whether none of `words` occurs in the source, either as a name or as a complete string literal.
fn has_none_of(text: &[u8], words: &[&str]) -> bool {
    tokens(text).all(|token| match token {
        LuaToken::Word(word) | LuaToken::Quote(word) => words.iter().all(|one| one.as_bytes() != word),
        LuaToken::Sign(_) => true,
    })
}

/// A token of Lua source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LuaToken<'a> {
    /// An identifier, keyword or number.
    Word(&'a [u8]),
    /// The contents of a quoted or long-bracket string, with escapes unprocessed.
    Quote(&'a [u8]),
    /// Any other non-whitespace byte.
    Sign(u8),
}

/// Returns the tokens of the source, skipping comments.
pub(super) fn tokens(text: &[u8]) -> impl Iterator<Item = LuaToken<'_>> {
    let mut rest = text;
    std::iter::from_fn(move || {
        loop {
            let (&first, behind) = rest.split_first()?;
            let (token, remaining) = match first {
                b'-' if behind.first() == Some(&b'-') => match long_bracket(&behind[1..]) {
                    Some((_, rest)) => (None, rest),
                    None => (None, after(behind, |byte| byte == b'\n')),
                },
                b'\'' | b'"' => {
                    let (word, rest) = quoted(behind, first);
                    (Some(LuaToken::Quote(word)), rest)
                }
                b'[' => match long_bracket(rest) {
                    Some((word, rest)) => (Some(LuaToken::Quote(word)), rest),
                    None => (Some(LuaToken::Sign(first)), behind),
                },
                _ if is_of_word(first) => {
                    let length = rest.iter().position(|byte| !is_of_word(*byte)).unwrap_or(rest.len());
                    let (word, rest) = rest.split_at(length);
                    (Some(LuaToken::Word(word)), rest)
                }
                _ if first.is_ascii_whitespace() => (None, behind),
                _ => (Some(LuaToken::Sign(first)), behind),
            };

            rest = remaining;
            if token.is_some() {
                return token;
            }
        }
    })
}

fn is_of_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// Returns the text after the first byte that matches `is_it`.
fn after(text: &[u8], is_it: impl Fn(u8) -> bool) -> &[u8] {
    text.iter().position(|byte| is_it(*byte)).map_or(&[], |at| &text[at + 1..])
}

/// Returns the contents of a quoted string, with escapes unprocessed, and the text after it.
fn quoted(text: &[u8], quote: u8) -> (&[u8], &[u8]) {
    let mut at = 0;
    while let Some(&byte) = text.get(at) {
        match byte {
            b'\\' => at += 2,
            _ if byte == quote => return (&text[..at], &text[at + 1..]),
            _ => at += 1,
        }
    }
    (text, &[])
}

/// Returns the contents of a long bracket such as `[[…]]` or `[==[…]==]`, and the text after it.
fn long_bracket(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let inner = text.strip_prefix(b"[")?;
    let level = inner.iter().position(|byte| *byte != b'=')?;
    let body = inner[level..].strip_prefix(b"[")?;
    let mut end = vec![b'='; level + 2];
    (end[0], end[level + 1]) = (b']', b']');
    let at = body.windows(end.len()).position(|window| window == end)?;
    Some((&body[..at], &body[at + end.len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_running_constructs_are_detected_anywhere() {
        for text in [
            "return 1",
            "-- for a while\nreturn redis.call('GET', KEYS[1])",
            "--[[ while\nrepeat ]] return tonumber(ARGV[1] or '1') + #KEYS",
            "local before = 'for' .. 'ever' return [[ for ]]",
            "local t = redis.call('TIME') return math.max(t[1] * 1000, t[2])",
        ] {
            // A string that equals a forbidden word could be used as a table index.
            assert_eq!(is_straight(text.as_bytes()), !text.contains("'for'"), "{text}");
        }
        for text in [
            "while true do end",
            "for i=1,2 do end",
            "local function f() return f() end return f()",
            "return(function()end)()",
            "return string.rep('x', 1e9)",
            "return ('x'):rep(1e9)",
            "return string['rep']('x', 1e9)",
            "return string[ [[rep]] ]('x', 1e9)",
            "return '\\'' .. string.find(a, b)",
            "return loadstring('x')()",
            "--[==[ ]] ]==] repeat until nil",
            "--\nwhile 1 do end",
            "return table.sort(KEYS)",
        ] {
            assert!(!is_straight(text.as_bytes()), "{text}");
        }
        // Truncated input must not cause a panic.
        for text in ["'", "[[", "--", "--[[", "[==", "'\\", "["] {
            is_straight(text.as_bytes());
        }
    }
}
