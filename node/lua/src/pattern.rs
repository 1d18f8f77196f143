//! An interruptible implementation of Lua's pattern matching.
//!
//! Lua's own matcher runs inside a single VM instruction, where no hook fires, and a pattern such as `.-.-.-.-b` can
//! take it years. This matcher counts its steps and periodically checks whether the script has been aborted. Its
//! syntax, results and errors are those of Lua 5.1 (`lstrlib.c`), where a NUL byte also terminates the pattern. The
//! functions that scripts call are in `strings.rs`.

/// Maximum recursion depth of the matcher. Each level uses a stack frame.
const DEPTH_MAX: u32 = 2000;

const CAPTURES_MAX: usize = 32;

/// Number of steps between checks for an aborted script.
const CHECK_INTERVAL_STEPS: u32 = 1 << 14;

/// An error during matching.
#[derive(Debug)]
pub enum PatternError {
    /// The pattern is invalid. Holds Lua's error message.
    Pattern(&'static str),
    /// The script was aborted.
    Ended(mlua::Error),
}

type MatchEnd = Result<Option<usize>, PatternError>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CaptureLength {
    Open,
    /// A position capture, `()`, which records an offset instead of text.
    Position,
    Bytes(usize),
}

#[derive(Clone, Copy, Debug)]
struct MatchSpan {
    start: usize,
    length: CaptureLength,
}

/// The value of a capture.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capture<'a> {
    /// A part of the text.
    Text(&'a [u8]),
    /// A 1-based position.
    Position(usize),
}

/// State for matching one pattern against one string.
pub struct Matcher<'a> {
    text: &'a [u8],
    pattern: &'a [u8],
    captures: Vec<MatchSpan>,
    depth: u32,
    steps: u32,
    check: &'a dyn Fn() -> mlua::Result<()>,
}

/// Returns the pattern up to its first NUL byte.
pub fn whole(pattern: &[u8]) -> &[u8] {
    pattern.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// Returns whether the pattern has no special characters.
pub fn is_plain(pattern: &[u8]) -> bool {
    !pattern.iter().any(|byte| b"^$*+?.([%-".contains(byte))
}

impl<'a> Matcher<'a> {
    /// Creates a matcher. `check` is called periodically, and an error from it aborts the match.
    pub fn new(text: &'a [u8], pattern: &'a [u8], check: &'a dyn Fn() -> mlua::Result<()>) -> Matcher<'a> {
        Matcher { text, pattern, captures: Vec::new(), depth: 0, steps: 0, check }
    }

    /// Matches the pattern at offset `start` and returns the end of the match, if there is one.
    pub fn match_at(&mut self, start: usize) -> MatchEnd {
        self.captures.clear();
        self.depth = 0;
        self.run(start, 0)
    }

    /// Returns the number of captures in the last match.
    pub fn captures(&self) -> usize {
        self.captures.len()
    }

    /// Returns the capture at `index`. If the pattern has no captures, index 0 is the whole match.
    pub fn capture(&self, index: usize, whole: std::ops::Range<usize>) -> Result<Capture<'a>, PatternError> {
        match self.captures.get(index) {
            None if index == 0 => Ok(Capture::Text(&self.text[whole])),
            None => Err(PatternError::Pattern("invalid capture index")),
            Some(MatchSpan { length: CaptureLength::Open, .. }) => Err(PatternError::Pattern("unfinished capture")),
            Some(MatchSpan { start, length: CaptureLength::Position }) => Ok(Capture::Position(start + 1)),
            Some(MatchSpan { start, length: CaptureLength::Bytes(length) }) => {
                Ok(Capture::Text(&self.text[*start..start + length]))
            }
        }
    }

    /// Returns a part of the text.
    pub fn text_at(&self, range: std::ops::Range<usize>) -> &'a [u8] {
        &self.text[range]
    }

    fn step(&mut self) -> Result<(), PatternError> {
        self.steps += 1;
        if self.steps >= CHECK_INTERVAL_STEPS {
            self.steps = 0;
            (self.check)().map_err(PatternError::Ended)?;
        }
        Ok(())
    }

    /// Returns the pattern byte at `p`, or 0 past the end.
    fn at(&self, p: usize) -> u8 {
        self.pattern.get(p).copied().unwrap_or(0)
    }

    /// Matches the pattern from offset `p` against the text from offset `s`.
    fn run(&mut self, s: usize, p: usize) -> MatchEnd {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(PatternError::Pattern("pattern too complex"));
        }
        let found = self.run_on(s, p);
        self.depth -= 1;
        found
    }

    fn run_on(&mut self, mut s: usize, mut p: usize) -> MatchEnd {
        loop {
            self.step()?;

            match (self.at(p), self.at(p + 1)) {
                _ if p >= self.pattern.len() => return Ok(Some(s)),
                (b'(', b')') => return self.open(s, p + 2, CaptureLength::Position),
                (b'(', _) => return self.open(s, p + 1, CaptureLength::Open),
                (b')', _) => return self.close(s, p + 1),
                (b'$', _) if p + 1 == self.pattern.len() => return Ok((s == self.text.len()).then_some(s)),
                (b'%', b'b') => match self.balanced(s, p + 2)? {
                    Some(end) => (s, p) = (end, p + 4),
                    None => return Ok(None),
                },
                (b'%', b'f') => {
                    let p_set = p + 2;
                    if self.at(p_set) != b'[' {
                        return Err(PatternError::Pattern("missing '[' after '%f' in pattern"));
                    }

                    let end = self.class_end(p_set)?;
                    let before = s.checked_sub(1).map_or(0, |before| self.text[before]);
                    let here = self.text.get(s).copied().unwrap_or(0);
                    if self.is_in_set(before, p_set, end - 1) || !self.is_in_set(here, p_set, end - 1) {
                        return Ok(None);
                    }

                    p = end;
                }
                (b'%', digit) if digit.is_ascii_digit() => match self.again(s, digit)? {
                    Some(end) => (s, p) = (end, p + 2),
                    None => return Ok(None),
                },
                _ => {
                    let end = self.class_end(p)?;
                    match self.at(end) {
                        b'?' => {
                            if self.is_single(s, p, end)
                                && let Some(found) = self.run(s + 1, end + 1)?
                            {
                                return Ok(Some(found));
                            }
                            p = end + 1;
                        }
                        b'*' => return self.most(s, p, end),
                        b'+' => return if self.is_single(s, p, end) { self.most(s + 1, p, end) } else { Ok(None) },
                        b'-' => return self.least(s, p, end),
                        _ if !self.is_single(s, p, end) => return Ok(None),
                        _ => (s, p) = (s + 1, end),
                    }
                }
            }
        }
    }

    /// Greedy repetition: takes as many bytes as possible, then backtracks until the rest of the pattern matches.
    fn most(&mut self, s: usize, p: usize, end: usize) -> MatchEnd {
        let mut count = 0;
        while self.is_single(s + count, p, end) {
            self.step()?;
            count += 1;
        }
        loop {
            if let Some(found) = self.run(s + count, end + 1)? {
                return Ok(Some(found));
            }
            match count {
                0 => return Ok(None),
                _ => count -= 1,
            }
        }
    }

    /// Lazy repetition: takes one more byte at a time until the rest of the pattern matches.
    fn least(&mut self, mut s: usize, p: usize, end: usize) -> MatchEnd {
        loop {
            match self.run(s, end + 1)? {
                Some(found) => return Ok(Some(found)),
                None if self.is_single(s, p, end) => s += 1,
                None => return Ok(None),
            }
        }
    }

    fn open(&mut self, s: usize, p: usize, length: CaptureLength) -> MatchEnd {
        if self.captures.len() >= CAPTURES_MAX {
            return Err(PatternError::Pattern("too many captures"));
        }
        let count = self.captures.len();
        self.captures.push(MatchSpan { start: s, length });
        let found = self.run(s, p)?;
        if found.is_none() {
            self.captures.truncate(count);
        }
        Ok(found)
    }

    fn close(&mut self, s: usize, p: usize) -> MatchEnd {
        let open = self.captures.iter().rposition(|capture| capture.length == CaptureLength::Open);
        let index = open.ok_or(PatternError::Pattern("invalid pattern capture"))?;
        self.captures[index].length = CaptureLength::Bytes(s - self.captures[index].start);
        let found = self.run(s, p)?;
        if found.is_none() {
            self.captures[index].length = CaptureLength::Open;
        }
        Ok(found)
    }

    /// Matches a back-reference such as `%1`.
    fn again(&mut self, s: usize, digit: u8) -> MatchEnd {
        let index = usize::from(digit).checked_sub(usize::from(b'1'));
        let Some(MatchSpan { start, length }) = index.and_then(|index| self.captures.get(index)).copied() else {
            return Err(PatternError::Pattern("invalid capture index"));
        };
        let bytes = match length {
            CaptureLength::Open => return Err(PatternError::Pattern("invalid capture index")),
            // A position capture never matches, because Lua compares against its sentinel length of -2.
            CaptureLength::Position => return Ok(None),
            CaptureLength::Bytes(bytes) => bytes,
        };
        // Count a long comparison as one step per 16 bytes.
        self.steps = self.steps.saturating_add(u32::try_from(bytes / 16).unwrap_or(u32::MAX));
        Ok(self.text[s..].starts_with(&self.text[start..start + bytes]).then_some(s + bytes))
    }

    /// Matches `%bxy`: a balanced span from `x` to its matching `y`.
    fn balanced(&mut self, s: usize, p: usize) -> MatchEnd {
        if p + 1 >= self.pattern.len() {
            return Err(PatternError::Pattern("unbalanced pattern"));
        }

        let begin = self.at(p);
        let end = self.at(p + 1);
        if self.text.get(s) != Some(&begin) {
            return Ok(None);
        }

        let mut open = 1;
        for at in s + 1..self.text.len() {
            self.step()?;
            match self.text[at] {
                byte if byte == end => {
                    open -= 1;
                    if open == 0 {
                        return Ok(Some(at + 1));
                    }
                }
                byte if byte == begin => open += 1,
                _ => {}
            }
        }
        Ok(None)
    }

    /// Returns the end of the character class that starts at `p`.
    fn class_end(&self, p: usize) -> Result<usize, PatternError> {
        match self.at(p) {
            b'%' if p + 1 >= self.pattern.len() => Err(PatternError::Pattern("malformed pattern (ends with '%')")),
            b'%' => Ok(p + 2),
            b'[' => {
                let mut at = if self.at(p + 1) == b'^' { p + 2 } else { p + 1 };
                loop {
                    if at >= self.pattern.len() {
                        return Err(PatternError::Pattern("malformed pattern (missing ']')"));
                    }
                    // An escaped character, such as `%]`, does not close the set.
                    at += if self.at(at) == b'%' && at + 1 < self.pattern.len() { 2 } else { 1 };
                    if self.at(at) == b']' {
                        return Ok(at + 1);
                    }
                }
            }
            _ => Ok(p + 1),
        }
    }

    /// Returns whether the text byte at `s` matches the character class at `p..end`.
    #[inline]
    fn is_single(&self, s: usize, p: usize, end: usize) -> bool {
        let Some(&byte) = self.text.get(s) else { return false };
        match self.at(p) {
            b'.' => true,
            b'%' => is_in_class(byte, self.at(p + 1)),
            b'[' => self.is_in_set(byte, p, end - 1),
            literal => literal == byte,
        }
    }

    /// Returns whether `byte` is in the set whose `[` is at `p` and whose `]` is at `last`.
    fn is_in_set(&self, byte: u8, p: usize, last: usize) -> bool {
        let is_negated = self.at(p + 1) == b'^';
        let mut at = if is_negated { p + 2 } else { p + 1 };
        while at < last {
            let is_in = match self.at(at) {
                b'%' => {
                    at += 2;
                    is_in_class(byte, self.at(at - 1))
                }
                first if self.at(at + 1) == b'-' && at + 2 < last => {
                    at += 3;
                    (first..=self.at(at - 1)).contains(&byte)
                }
                literal => {
                    at += 1;
                    literal == byte
                }
            };
            if is_in {
                return !is_negated;
            }
        }
        is_negated
    }
}

fn is_in_class(byte: u8, class: u8) -> bool {
    let is_in = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | 9..=13),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_in != class.is_ascii_uppercase()
}
