//! Word wrapping that never truncates text.

use textwrap::{Options, WordSplitter};

/// Wraps `text` at spaces into lines of at most `width` characters. Continuation lines are indented by `indent`.
pub fn wrap(text: &str, width: usize, indent: usize) -> Vec<String> {
    let width = width.max(1);
    let indent = " ".repeat(indent.min(width / 2));

    let options = Options::new(width).subsequent_indent(&indent).word_splitter(WordSplitter::NoHyphenation);
    textwrap::wrap(text, options).into_iter().map(String::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wraps_at_spaces_and_splits_long_words() {
        assert_eq!(wrap("one two three", 9, 2), ["one two", "  three"]);
        assert_eq!(wrap("fits", 4, 2), ["fits"]);
        assert_eq!(wrap("abcdef", 4, 2), ["abcd", "  ef"]);
        assert_eq!(wrap("ab", 0, 2), ["a", "b"]);
        assert_eq!(wrap("", 4, 2), [""]);
        assert!(wrap("a bb cccc ddddddddd", 1, 2).iter().all(|line| line.chars().count() <= 1));
    }
}
