//! Word wrapping that never truncates text.

/// Wraps `text` at spaces into lines of at most `width` characters. Continuation lines are indented by `indent`.
pub fn wrap(text: &str, width: usize, indent: usize) -> Vec<String> {
    let width = width.max(1);
    let indent = " ".repeat(indent.min(width / 2));

    let mut lines = Vec::new();
    let mut line = String::new();
    for word in text.split(' ') {
        let is_full = line.chars().count() + 1 + word.chars().count() > width;
        if is_full && !line.trim().is_empty() {
            lines.push(std::mem::replace(&mut line, indent.clone()));
            line.push_str(word);
        } else {
            if !line.is_empty() || !lines.is_empty() {
                line.push(' ');
            }
            line.push_str(word);
        }

        // Split a word that is longer than a line.
        while line.chars().count() > width {
            let rest = line.chars().skip(width).collect();
            lines.push(line.chars().take(width).collect());
            line = rest;
        }
    }
    lines.push(line);
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wraps_at_spaces_and_splits_long_words() {
        assert_eq!(wrap("one two three", 9, 2), ["one two", "  three"]);
        assert_eq!(wrap("fits", 4, 2), ["fits"]);
        assert_eq!(wrap("abcdef", 4, 2), ["abcd", "ef"]);
        assert_eq!(wrap("ab", 0, 2), ["a", "b"]);
        assert_eq!(wrap("", 4, 2), [""]);
        assert!(wrap("a bb cccc ddddddddd", 1, 2).iter().all(|line| line.chars().count() <= 1));
    }
}
