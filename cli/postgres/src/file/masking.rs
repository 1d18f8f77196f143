//! Hides the passwords in the text of a source's file, without changing its lines and columns.

use std::ops::Range;

/// The characters that YAML's structure may depend on. They are kept, so that an error stays the same.
const STRUCTURAL: &str = "\"',[]{} \t\r\n";

/// Returns `text` with each character of anything that looks like a password replaced.
pub fn without_passwords(text: &str) -> String {
    let mut masked = String::with_capacity(text.len());

    for line in text.split_inclusive('\n') {
        let secrets = [in_url(line), after_the_word(line)];
        let is_secret = |at: usize| secrets.iter().flatten().any(|secret| secret.contains(&at));

        masked
            .extend(line.char_indices().map(|(at, c)| if is_secret(at) && !STRUCTURAL.contains(c) { 'x' } else { c }));
    }
    masked
}

/// Finds the text between the colon of the first `user:password@` and the last `@`.
fn in_url(line: &str) -> Option<Range<usize>> {
    let end = line.rfind('@')?;
    let start = line[..end].find("://").map_or(0, |scheme| scheme + "://".len());

    // A colon before a space separates a key from its value.
    let mut colons = line[start..end].match_indices(':').map(|(at, _)| start + at + 1);
    colons.find(|after| !line[*after..].starts_with(' ')).map(|after| after..end)
}

/// Finds the rest of the line after `password=` or `password:`.
fn after_the_word(line: &str) -> Option<Range<usize>> {
    let lowercase = line.to_ascii_lowercase();

    lowercase.match_indices("password").find_map(|(at, word)| {
        let value = line[at + word.len()..].trim_start_matches([' ', '"', '\'']).strip_prefix(['=', ':'])?;
        Some(line.len() - value.len()..line.len())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_passwords_are_hidden() {
        for (text, expected) in [
            ("url: postgres://u:p@é@db:1/a\nname: a:b\n", "url: postgres://u:xxx@db:1/a\nname: a:b\n"),
            ("url: u:secret@db", "url: u:xxxxxx@db"),
            ("url: 'host=db password=secret'", "url: 'host=db password=xxxxxx'"),
            ("  Password: secret", "  Password: xxxxxx"),
            ("{ url: postgres://u@db, passwordFile: a }", "{ url: postgres://u@db, passwordFile: a }"),
        ] {
            assert_eq!(without_passwords(text), expected);
        }
    }
}
