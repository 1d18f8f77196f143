//! The help pages of a command: `-h`, which fits an 80x24 terminal, and `--help`, which describes every flag.
//!
//! Both leave the descriptions of the global flags to `dcache help options`.

use super::layout::{WIDTH, beside, wrapped, wrapped_after};
use crate::args::line::CommandLine;
use clap::builder::StyledStr;
use clap::{Arg, Command};

/// Maximum number of lines of `-h`, which leaves one for the prompt.
const LINES_MAX: usize = 23;

/// The entries that `-h` describes first, for the commands that have more than fit.
const ESSENTIALS: &[(&str, &[&str])] = &[
    ("node start", &["--file", "--memory", "--join", "--bind", "--gateway", "--data-dir"]),
    ("cluster", &["init", "status", "add", "remove", "list", "start", "stop", "destroy"]),
    ("namespace set", &["--prefix", "--eviction", "--memory-max", "--default-ttl", "--consistency", "--persist"]),
    ("import", &["--format", "--dry-run", "--live", "--switch"]),
];

/// Returns the page that `line` requests, or `None` for the top-level page.
pub fn requested(line: &CommandLine) -> Option<StyledStr> {
    let mut tree = super::tree();
    tree.build();
    let command = line.path.split(' ').try_fold(&tree, |command, name| command.find_subcommand(name))?;
    Some(if line.has("--help") { long(command) } else { short(command, &line.path).into() })
}

/// Returns the `--help` page of a built command.
pub fn long(command: &Command) -> StyledStr {
    let globals: Vec<String> = command.get_arguments().filter(|arg| arg.is_global_set()).map(name).collect();
    let examples = command.get_after_help().map(|text| format!("\n{text}")).unwrap_or_default();
    let footer = format!("Global options (see dcache help options):\n{}{examples}", wrapped(&globals.join(", "), 2));
    let hide_global = |arg: Arg| if arg.is_global_set() { arg.hide_long_help(true) } else { arg };
    let mut command = command.clone().mut_args(hide_global).after_help(footer);

    // clap wraps everything except the usage line.
    let usage = command.render_usage().to_string();
    if usage.lines().count() == 1 && usage.len() > WIDTH {
        let usage = wrapped(usage.trim_start_matches("Usage:"), "Usage: ".len());
        command = command.override_usage(usage.trim().to_string());
    }

    command.render_long_help()
}

/// Returns the `-h` page. It describes as many entries as fit, and only names the others.
fn short(command: &Command, path: &str) -> String {
    let args =
        command.get_arguments().filter(|arg| !arg.is_global_set() && !arg.is_hide_set() && arg.get_id() != "help");
    let mut args: Vec<&Arg> = args.collect();
    args.sort_by_key(|arg| !arg.is_positional());
    let subcommands =
        command.get_subcommands().map(|sub| (sub.get_name().into(), sub.get_name().into(), sub.get_about()));
    let flags = args.into_iter().map(|arg| {
        let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
        (name(arg), format!("{short}{arg}"), arg.get_help())
    });
    let mut entries: Vec<(String, String, _)> = subcommands.chain(flags).collect();
    if let Some((_, essentials)) = ESSENTIALS.iter().find(|(of, _)| *of == path) {
        let is_positional = |name: &str| name.starts_with(['<', '[']);
        entries.sort_by_key(|(name, ..)| !is_positional(name) && !essentials.contains(&name.as_str()));
    }

    let text = |text: Option<&StyledStr>| text.map(ToString::to_string).unwrap_or_default();
    let head =
        wrapped(&text(command.get_about()), 0) + &wrapped_after(&command.clone().render_usage().to_string(), 0, 7);
    let examples = super::examples_of(path).unwrap_or_default().iter().map(|(line, _)| format!("Example: {line}\n"));
    let example: String = examples.filter(|line| line.len() <= WIDTH).take(1).collect();
    let page = |count: usize| {
        let (described, others) = entries.split_at(count);
        let column = described.iter().map(|(_, term, _)| term.len() + 4).max().unwrap_or_default().min(30);
        let mut body = String::new();
        for (_, term, about) in described {
            body += &beside(" ", term, text(*about).split("; ").next().unwrap_or_default(), column);
        }
        if !others.is_empty() {
            let names: Vec<&str> = others.iter().map(|(name, ..)| name.as_str()).collect();
            body += &wrapped_after(&format!("Also: {}", names.join(", ")), 2, 4);
        }
        let gap = if body.is_empty() { "" } else { "\n" };
        format!("{head}\n{body}{gap}{example}Details: dcache {path} --help\n")
    };
    (1..=entries.len()).rev().map(page).find(|text| text.lines().count() <= LINES_MAX).unwrap_or_else(|| page(0))
}

fn name(arg: &Arg) -> String {
    arg.get_long().map_or_else(|| arg.to_string(), |long| format!("--{long}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(command: &Command, path: &str) {
        let page = short(command, path);
        assert!(page.lines().count() < 24 && page.lines().all(|line| line.chars().count() <= 80), "{page}");
        for arg in command.get_arguments().filter(|arg| !arg.is_global_set() && !arg.is_hide_set()) {
            assert!(page.contains(&name(arg)), "{arg}: {page}");
        }
        for sub in command.get_subcommands() {
            assert!(page.contains(sub.get_name()), "{page}");
            check(sub, &format!("{path} {}", sub.get_name()));
        }
    }

    #[test]
    fn short_help_describes_the_essentials() {
        let mut tree = crate::help::tree();
        tree.build();

        for (path, essentials) in ESSENTIALS {
            let command = path.split(' ').try_fold(&tree, |command, name| command.find_subcommand(name));
            let page = short(command.expect("the command exists"), path);
            let described = page.split("Also:").next().unwrap_or_default();
            for name in *essentials {
                assert!(described.split([' ', '[']).any(|word| word == *name), "{name}: {page}");
            }
        }
    }

    #[test]
    fn short_help_fits_a_screen_and_names_everything() {
        let mut tree = crate::help::tree();
        tree.build();
        tree.get_subcommands().for_each(|command| check(command, command.get_name()));
    }
}
