//! The Redis command reference for `dcache help commands` and its man page, generated from the node's command table.

use crate::help::docs;
use crate::help::layout::{beside, wrapped, wrapped_after};
use clap_mangen::roff::{Roff, bold, italic, roman};
use dcache_app::error::{CliError, Result, nearest};
use dcache_commands::differences::{ABSENT, GENERAL, is_different, of, why_absent};
use dcache_commands::manual::{GROUPS, at_gateway, in_group, syntax, title};
use dcache_commands::{COMMANDS, Command};
use std::fmt::Write as _;

/// Terminal column at which command summaries start.
const SUMMARY_AT: usize = 36;

/// Marker for a command whose behavior differs from Redis.
const MARK: &str = "~";

/// Returns the text of `dcache help commands`. `words` names a command or group, or is empty for the overview.
pub fn text(words: &[String]) -> Result<String> {
    // A quoted argument may contain several words.
    let words: Vec<&str> = words.iter().flat_map(|word| word.split_whitespace()).collect();
    let name = words.join("|").to_ascii_lowercase();
    let group_name = name.trim_start_matches('@');
    let group = GROUPS.iter().find(|(group, _)| *group == group_name && !in_group(group).is_empty());
    match (find(&name), why_absent(&name), group) {
        _ if name.is_empty() => Ok(overview()),
        (Some(command), _, _) => Ok(entry(command)),
        (None, Some(why), _) => Ok(wrapped(&format!("{} is not supported. {why}", title(&name)), 0)),
        (None, None, Some((group, heading))) => Ok(group_text(group, heading)),
        (None, None, None) => Err(unknown(&name)),
    }
}

fn find(name: &str) -> Option<&'static Command> {
    COMMANDS.iter().find(|command| command.name == name)
}

fn unknown(name: &str) -> CliError {
    let known: Vec<String> = names();
    let known: Vec<&str> = known.iter().map(String::as_str).collect();
    let written = name.replace('|', " ");
    let error = CliError::usage(format!("unknown Redis command or group {written:?}"));
    match nearest(&written, &known) {
        near if near.is_empty() => error.hint("list all commands: dcache help commands"),
        near => error.hint(format!("did you mean {}?", near.join(", "))),
    }
}

/// Returns every group and command name that `dcache help commands` accepts.
pub fn names() -> Vec<String> {
    let groups = GROUPS.iter().filter(|(group, _)| !in_group(group).is_empty()).map(|(group, _)| format!("@{group}"));
    let commands = COMMANDS.iter().map(|command| command.name.replace('|', " "));
    groups.chain(commands).chain(ABSENT.iter().map(|(name, _)| name.replace('|', " "))).collect()
}

fn overview() -> String {
    let mut text = format!(
        "Redis commands. {MARK} marks a command that differs from Redis 7.2, or that may\nbehave \
             differently when its keys are on several nodes.\nDetails of a command or group: dcache help \
             commands NAME|@GROUP\nGeneral differences and the full reference: man dcache-commands\n"
    );

    for (group, heading) in GROUPS {
        let commands = in_group(group);
        if commands.is_empty() {
            continue;
        }
        let _ = writeln!(text, "\n{heading} (@{group})");
        for command in commands {
            text.push_str(&line(command));
        }
    }

    text.push_str("\nNot supported\n");
    for (name, why) in ABSENT {
        text.push_str(&beside(" ", &title(name), why, SUMMARY_AT));
    }
    text
}

/// Formats a command's overview entry, which wraps if its syntax does not fit on one line.
fn line(command: &Command) -> String {
    let mark = if is_different(command) { MARK } else { " " };
    beside(mark, &syntax(command), command.docs.summary, SUMMARY_AT)
}

fn group_text(group: &str, heading: &str) -> String {
    let entries: Vec<String> = in_group(group).into_iter().map(entry).collect();
    format!("{heading}\n\n{}", entries.join("\n"))
}

/// Formats the full description of a command.
fn entry(command: &Command) -> String {
    let docs = &command.docs;
    let mut text = wrapped_after(&syntax(command), 0, 4);
    text.push_str(&wrapped(docs.summary, 2));

    let mut field = |name: &str, value: &str| text.push_str(&wrapped_after(&format!("{name}: {value}"), 2, 4));
    field("since", docs.since);
    if !docs.complexity.is_empty() {
        field("complexity", docs.complexity);
    }
    if let Some((since, instead)) = docs.deprecated {
        field("deprecated", &format!("since {since}, replaced by {instead}"));
    }
    field("gateway", at_gateway(command.routing));
    for difference in of(command) {
        field("differs", difference);
    }

    let subcommands: Vec<String> = command.subcommands().iter().map(|row| title(row.name)).collect();
    if !subcommands.is_empty() {
        field("subcommands", &subcommands.join(", "));
    }
    text
}

/// Returns the `dcache-commands(7)` man page.
pub fn page() -> Roff {
    let mut roff = docs::title("DCACHE-COMMANDS", "7");
    roff.control("SH", ["NAME"]);
    roff.text([roman("dcache-commands - Redis commands that dcache supports, and differences from Redis 7.2")]);

    roff.control("SH", ["DESCRIPTION"]);
    roff.text([roman(
        "Replies, errors and arguments are the same as in Redis 7.2, except as noted here. Each entry \
             gives the Redis or Valkey version that introduced the command, and describes how the gateway \
             handles it in a multi-node cluster.",
    )]);
    for (heading, text) in GENERAL {
        roff.control("TP", []);
        roff.text([bold(*heading)]);
        roff.text([roman(*text)]);
    }

    for (group, heading) in GROUPS {
        let commands = in_group(group);
        if commands.is_empty() {
            continue;
        }
        roff.control("SH", [heading.to_uppercase().as_str()]);
        for command in commands {
            page_entry(&mut roff, command);
        }
    }

    roff.control("SH", ["NOT SUPPORTED"]);
    for (name, why) in ABSENT {
        roff.control("TP", []);
        roff.text([bold(title(name))]);
        roff.text([roman(*why)]);
    }

    roff.control("SH", ["SEE ALSO"]);
    roff.text([roman("dcache(1), dcache-help(1), dcache-namespace-set(1)")]);
    roff
}

fn page_entry(roff: &mut Roff, command: &Command) {
    let docs = &command.docs;
    roff.control("TP", []);
    let name = title(command.name);
    let written = syntax(command);
    roff.text([bold(name.as_str()), roman(written.get(name.len()..).unwrap_or_default())]);

    roff.text([roman(docs.summary)]);
    let complexity = if docs.complexity.is_empty() { String::new() } else { format!(" {}.", docs.complexity) };
    roff.text([roman(format!("Since {}.{complexity}", docs.since))]);
    if let Some((since, instead)) = docs.deprecated {
        roff.text([roman(format!("Deprecated since {since}, replaced by {instead}."))]);
    }
    roff.text([roman(at_gateway(command.routing))]);

    for difference in of(command) {
        roff.control("br", []);
        roff.text([italic("Differs: "), roman(difference)]);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::help::layout::WIDTH;

    fn help(words: &str) -> String {
        text(&words.split_whitespace().map(str::to_string).collect::<Vec<_>>()).unwrap()
    }

    #[test]
    fn overview_lists_every_command_within_80_columns() {
        let overview = help("");
        for command in COMMANDS.iter().filter(|command| !command.is_container) {
            assert!(overview.contains(&format!(" {}", title(command.name))), "{}", command.name);
        }
        assert!(overview.lines().all(|line| line.chars().count() <= WIDTH), "{overview}");
        assert!(overview.contains("~ MGET key") && overview.contains("  GET key") && overview.contains("  PSYNC"));
    }

    #[test]
    fn single_command_shows_full_details() {
        let scan = help("scan");
        assert!(
            ["since: 2.8.0", "complexity:", "gateway: One node", "differs:"].iter().all(|part| scan.contains(part))
        );
        assert_eq!(help("CLIENT List"), help("client|list"));
        assert_eq!(text(&["CLIENT LIST".into()]).unwrap(), help("client list"), "quoted as one argument");
        assert!(help("client").contains("CLIENT PAUSE"));
        assert!(help("module load").contains("MODULE LOAD is not supported. Modules are not supported."));
    }

    #[test]
    fn command_name_takes_precedence_over_group_name() {
        assert!(help("@set").starts_with("Sets\n") && help("@set").contains("SADD key"));
        assert!(help("set").starts_with("SET key value"));
        assert!(help("sorted-set").starts_with("Sorted sets\n"));
    }

    #[test]
    fn unknown_command_suggests_similar_names() {
        let error = format!("{:?}", text(&["zrnage".into()]).unwrap_err());
        assert!(error.contains("zrnage") && error.contains("did you mean zrange"), "{error}");
    }

    #[test]
    fn man_page_lists_all_groups_and_differences() {
        let page = page().render();
        assert!(page.contains(".SH \"SORTED SETS\"") || page.contains(".SH SORTED SETS"));
        assert!(page.contains("NOT SUPPORTED") && page.contains("Differs: "));
        assert_eq!(page.matches("\n.TP").count(), GENERAL.len() + ABSENT.len() + shown());
    }

    fn shown() -> usize {
        GROUPS.iter().map(|(group, _)| in_group(group).len()).sum()
    }
}
