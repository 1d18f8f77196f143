//! Renders the Markdown pages in `cli/docs` as `dcache help NAME` topics and as man pages.
//!
//! The pages use only a small subset of Markdown, which keeps the parser short:
//!
//! ```text
//! # Title     ## Heading     a paragraph     - an item     a table     fenced code
//! `code`      **strong**     [name](name.md), a link to another page
//! ```
//!
//! Wide tables do not fit in a terminal, so each table is rendered as a list, with the first column as the term and the
//! remaining columns as its description. Lines that are HTML comments control `tests/manual/run`, and are not shown.

use crate::help::layout::{beside, wrapped, wrapped_after};
use crate::help::topics;
use clap_mangen::roff::{Inline, Roff, bold, roman};

/// Terminal column at which the description of a table row starts.
const ABOUT_AT: usize = 18;

enum Block {
    Title(String),
    Heading(String),
    Paragraph(String),
    Item(String),
    Code(Vec<String>),
    /// A table row: its first cell and the remaining cells.
    Row(String, Vec<String>),
}

/// Parses the page `name` into blocks. Links to other pages are replaced with the result of `reference`.
fn read(name: &str, reference: fn(&str) -> String) -> Option<Vec<Block>> {
    let text = topics::markdown(name)?;
    let text = topics::pages().fold(text, |text, page| text.replace(&format!("[{page}]({page}.md)"), &reference(page)));

    let mut blocks = Vec::new();
    let mut columns: Vec<&str> = Vec::new();
    let mut lines = text.lines().filter(|line| !line.starts_with("<!--"));
    let mut is_continuation = false;
    while let Some(line) = lines.next() {
        let is_next = std::mem::replace(&mut is_continuation, !line.is_empty());
        match (line.split_once(' '), blocks.last_mut()) {
            _ if line.is_empty() => columns.clear(),
            _ if line.starts_with("```") => {
                let code = lines.by_ref().take_while(|line| *line != "```").map(str::to_string);
                blocks.push(Block::Code(code.collect()));
            }
            _ if line.starts_with('|') => {
                let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
                match columns.is_empty() {
                    true => {
                        columns = cells;
                        // Skip the separator line below the header row.
                        lines.next();
                    }
                    false => blocks.push(row(&columns, &cells)),
                }
            }
            (Some(("#", title)), _) => blocks.push(Block::Title(title.into())),
            (Some(("##", heading)), _) => blocks.push(Block::Heading(heading.into())),
            (Some(("-", item)), _) => blocks.push(Block::Item(item.into())),
            (_, Some(Block::Paragraph(text) | Block::Item(text))) if is_next => {
                text.push(' ');
                text.push_str(line.trim());
            }
            _ => blocks.push(Block::Paragraph(line.into())),
        }
    }

    Some(blocks)
}

/// Builds a table row. If the table has more than two columns, each cell is prefixed with its column header.
fn row(columns: &[&str], cells: &[&str]) -> Block {
    let mut cells = columns.iter().zip(cells).map(|(column, cell)| match columns.len() {
        0..=2 => (*cell).to_string(),
        _ => format!("{column}: {cell}"),
    });
    let first = cells.next().unwrap_or_default();
    Block::Row(first.trim_start_matches(": ").into(), cells.collect())
}

/// Renders a page as plain text for `dcache help`.
pub fn text(name: &str) -> Option<String> {
    let plain = |text: &str| text.replace("**", "");
    let mut text = String::new();
    let mut before = None;
    for block in read(name, |page| format!("`dcache help {page}`"))? {
        let kind = std::mem::discriminant(&block);
        let is_listed = matches!(block, Block::Item(_) | Block::Row(..)) && before == Some(kind);
        if before.replace(kind).is_some() && !is_listed {
            text.push('\n');
        }

        match block {
            Block::Title(line) | Block::Heading(line) | Block::Paragraph(line) => text += &wrapped(&plain(&line), 0),
            Block::Item(line) => text += &wrapped_after(&format!("- {}", plain(&line)), 0, 2),
            Block::Code(lines) => {
                for line in lines {
                    text += &format!("  {line}\n");
                }
            }
            Block::Row(what, about) => {
                let (first, others) = about.split_first()?;
                text += &beside(" ", &what.replace('`', ""), &plain(first), ABOUT_AT);
                for about in others {
                    text += &wrapped(&plain(about), ABOUT_AT);
                }
            }
        }
    }

    Some(text)
}

/// Returns the name and section of a topic's man page, such as `dcache-security(7)`.
pub fn reference(name: &str) -> String {
    format!("dcache-{}(7)", topics::resolve(name))
}

/// Renders a topic as a man page. Returns the file name and the page.
pub fn man(name: &str) -> Option<(String, Roff)> {
    let blocks = read(name, reference)?;
    let reference = reference(name);
    let (man, section) = reference.trim_end_matches(')').split_once('(')?;
    let mut roff = title(&man.to_uppercase(), section);

    for block in blocks {
        match block {
            Block::Title(line) => {
                roff.control("SH", ["NAME"]).text([roman(format!("{man} - {line}"))]);
                roff.control("SH", ["DESCRIPTION"])
            }
            Block::Heading(line) => roff.control("SH", [line.to_uppercase().as_str()]),
            Block::Paragraph(line) => roff.control("PP", []).text(spans(&line)),
            Block::Item(line) => roff.control("IP", ["\\(bu", "2"]).text(spans(&line)),
            Block::Code(lines) => {
                roff.control("PP", []).control("nf", []);
                for line in lines {
                    roff.text([roman(format!("  {line}"))]);
                }
                roff.control("fi", [])
            }
            Block::Row(what, about) => {
                roff.control("TP", []).text(spans(&what));
                for (index, about) in about.iter().enumerate() {
                    if index > 0 {
                        roff.control("br", []);
                    }
                    roff.text(spans(about));
                }
                &mut roff
            }
        };
    }

    Some((format!("{man}.{section}"), roff))
}

/// Splits `text` at its code and strong markers, and sets the marked spans in bold.
fn spans(text: &str) -> Vec<Inline> {
    let text = text.replace("**", "`");
    text.split('`').enumerate().map(|(index, part)| if index % 2 == 0 { roman(part) } else { bold(part) }).collect()
}

/// Starts a man page with its title header.
pub fn title(name: &str, section: &str) -> Roff {
    let mut roff = Roff::new();
    roff.control("TH", [name, section, "", &format!("dcache {}", dcache_protocol::VERSION), "dcache"]);
    roff
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_fit_terminal_and_contain_no_markdown() {
        for name in topics::pages() {
            let text = text(name).expect(name);
            assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");

            // Without the space, it is a server-side include in an example.
            let marks = ["**", "](", "```", "|--", "<!-- "];
            assert!(!marks.iter().any(|mark| text.contains(mark)), "{text}");
        }
    }

    #[test]
    fn titles_headings_and_tables_are_rendered() {
        let page = text("guarantees").expect("a page");
        for part in [
            "Guarantees: order",
            "\n\nWhat a failure loses\n\n",
            "\n  event: a node crashes, hangs or is cut off\n",
            "`strong`, the default: no acknowledged",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
    }

    /// The packaged `node.yaml` is the first thing an administrator reads, so it must stay in sync with the flags.
    #[test]
    fn packaged_config_documents_exactly_the_node_flags() {
        let settings = include_str!("../../package/node.yaml");
        let is_name = |name: &str| name.chars().all(|letter| letter.is_ascii_lowercase() || letter == '-');
        let mut explained = Vec::new();
        for line in settings.lines() {
            let is_below_tls = line.starts_with(' ');
            let Some((name, _)) = line.trim_start().trim_start_matches('#').split_once(':') else { continue };
            if is_name(name) && !["kind", "tls"].contains(&name) {
                explained.push(if is_below_tls { format!("tls-{name}") } else { name.into() });
            }
        }
        let tree = crate::help::tree();
        let start = tree.find_subcommand("node").and_then(|node| node.find_subcommand("start")).expect("a verb");
        let flags = start.get_arguments().filter(|flag| !flag.is_global_set()).filter_map(|flag| flag.get_long());
        let mut flags: Vec<String> =
            flags.filter(|flag| !["file", "redis-conf", "check", "help"].contains(flag)).map(str::to_string).collect();
        flags.sort_unstable();
        explained.sort_unstable();
        assert_eq!(explained, flags);
    }
}
