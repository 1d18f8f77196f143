//! The name of a table in a source's file: `product`, `shop.product` or `"My Shop"."Order"`.

use std::fmt;
use std::str::FromStr;

/// A table's name, as the file spells it.
#[derive(Clone, Debug)]
pub struct TableName {
    text: String,
    /// The schema and the name as SQL reads them, and then with their case preserved, because YAML removes outer quotes.
    pub spellings: [[String; 2]; 2],
}

impl FromStr for TableName {
    type Err = String;

    fn from_str(text: &str) -> Result<TableName, String> {
        let [folded, verbatim] = [char::to_ascii_lowercase, |c: &char| *c].map(|fold| split(text, fold));
        Ok(TableName { text: text.into(), spellings: [folded?, verbatim?] })
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Returns the schema and the name. `fold` applies to the characters outside quotes.
fn split(text: &str, fold: fn(&char) -> char) -> Result<[String; 2], String> {
    let mut parts = Vec::new();
    let mut part = String::new();
    let mut is_quoted = false;
    let mut characters = text.chars().peekable();

    while let Some(character) = characters.next() {
        match character {
            '"' if is_quoted && characters.next_if_eq(&'"').is_some() => part.push('"'),
            '"' => is_quoted = !is_quoted,
            _ if is_quoted => part.push(character),
            '.' => parts.push(std::mem::take(&mut part)),
            _ => part.push(fold(&character)),
        }
    }

    let schema = parts.pop().unwrap_or("public".into());
    match is_quoted || !parts.is_empty() || schema.is_empty() || part.is_empty() || text.contains('\0') {
        true => Err("expected TABLE or SCHEMA.TABLE, with each part in double quotes if it contains a dot".into()),
        false => Ok([schema, part]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_in_sql() {
        let spellings = |text: &str| text.parse::<TableName>().map(|name| name.spellings.map(|parts| parts.join("|")));

        assert_eq!(spellings("Order"), Ok(["public|order".into(), "public|Order".into()]));
        assert_eq!(spellings(r#"Shop."A.""b""#), Ok([r#"shop|A."b"#.into(), r#"Shop|A."b"#.into()]));
        for wrong in ["", "a.", "a.b.c", "\"a"] {
            assert!(spellings(wrong).is_err(), "{wrong}");
        }
    }
}
