//! Normalizes the command line before clap parses it, in two ways that clap does not support.
//!
//! - An alias can stand for a command in another group, as `status` does for `cluster status`.
//! - Flags can follow Redis arguments and ACL rules, which may themselves start with a hyphen. Otherwise,
//!   `exec DEL k -c staging` would delete three keys in the wrong cluster.

use crate::help::topics;
use clap::{Arg, Command};
use std::ffi::OsString;

/// Aliases, each with the command that it stands for.
const ALIASES: &[(&str, &str)] = &[
    ("status", "cluster status"),
    ("cluster-init", "cluster init"),
    ("cluster-status", "cluster status"),
    ("cluster nodes", "node list"),
    ("cluster rebalance", "rebalance"),
    ("nodes", "node list"),
    ("namespaces", "namespace list"),
    ("users", "user list"),
    ("logs", "node logs"),
    ("node drain", "cluster drain"),
    ("node undrain", "cluster undrain"),
    ("describe cluster", "cluster status"),
    ("describe context", "context show"),
    ("describe namespace", "namespace show"),
    ("describe node", "node show"),
    ("describe op", "op show"),
    ("describe user", "user show"),
];

/// Commands whose arguments may start with a hyphen.
const FREE_FORM: [&str; 3] = ["exec", "user can", "user set"];

/// A normalized command line.
pub struct CommandLine {
    /// The arguments, starting with the program's name.
    pub args: Vec<OsString>,
    /// The command's canonical name, such as `cluster init`, as far as it is valid.
    pub path: String,
}

impl CommandLine {
    pub fn new(tree: &Command, mut args: Vec<OsString>) -> CommandLine {
        let mut command = tree;
        let mut path = Vec::new();
        let mut at = 1;
        while let Some(word) = args.get(at).filter(|word| command.has_subcommands() && *word != "--") {
            if let Some(count) = flag_words(tree, command, &word.to_string_lossy(), true) {
                at += count;
                continue;
            }

            if path.is_empty() {
                expand_alias(&mut args, at);
            }
            let Some(subcommand) = command.find_subcommand(&args[at]) else { break };
            path.push(subcommand.get_name());
            command = subcommand;
            at += 1;
        }

        let path = path.join(" ");
        if path == "help" {
            // Some aliases are also the names of topics.
            let is_topic = matches!(&args[at..], [word] if word.to_str().is_some_and(topics::exists));
            if !is_topic {
                expand_alias(&mut args, at);
            }
        } else if FREE_FORM.contains(&path.as_str()) {
            let mut rest = args.split_off(at).into_iter();
            let mut values = vec!["--".into()];
            while let Some(word) = rest.next().filter(|word| word != "--") {
                // In ACL rules, `-config` denies a command and does not mean `-c onfig`.
                match flag_words(tree, command, &word.to_string_lossy(), path != "user set") {
                    Some(count) => args.extend([word].into_iter().chain(rest.by_ref().take(count - 1))),
                    None => values.push(word),
                }
            }
            args.extend(values.into_iter().chain(rest));
        }

        CommandLine { args, path }
    }

    /// Returns whether `flag` appears before any `--`.
    pub fn has(&self, flag: &str) -> bool {
        self.args.iter().take_while(|arg| *arg != "--").any(|arg| arg == flag)
    }
}

fn expand_alias(args: &mut Vec<OsString>, at: usize) {
    let is_typed =
        |alias: &str| alias.split(' ').zip(at..).all(|(word, at)| args.get(at).is_some_and(|arg| arg == word));
    if let Some((alias, command)) = ALIASES.iter().find(|(alias, _)| is_typed(alias)) {
        args.splice(at..at + alias.split(' ').count(), command.split(' ').map(Into::into));
    }
}

/// Returns the number of words that the flag `word` and its value occupy, or `None` if `word` is not a flag.
/// `allows_attached` accepts a value directly after a short flag, as in `-ojson`.
fn flag_words(tree: &Command, command: &Command, word: &str, allows_attached: bool) -> Option<usize> {
    let flags = || command.get_arguments().chain(tree.get_arguments());
    let takes_value = |flag: &Arg| flag.get_action().takes_values();

    if let Some(long) = word.strip_prefix("--") {
        let is_named =
            |flag: &&Arg| flag.get_long() == Some(long) || flag.get_all_aliases().unwrap_or_default().contains(&long);
        return Some(1 + usize::from(flags().find(is_named).is_some_and(takes_value)));
    }

    if word == "-h" {
        return Some(1);
    }

    let mut shorts = word.strip_prefix('-').filter(|shorts| !shorts.is_empty())?.chars();
    while let Some(short) = shorts.next() {
        if takes_value(flags().find(|flag| flag.get_short() == Some(short))?) {
            return if shorts.as_str().is_empty() { Some(2) } else { allows_attached.then_some(1) };
        }
    }
    Some(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    fn line(text: &str) -> CommandLine {
        CommandLine::new(&crate::args::Cli::command(), format!("dcache {text}").split(' ').map(Into::into).collect())
    }

    #[test]
    fn help_prefers_a_topic_to_an_alias() {
        assert_eq!(line("help namespaces").args, ["dcache", "help", "namespaces"]);
        assert_eq!(line("help status").args, ["dcache", "help", "cluster", "status"]);
    }

    #[test]
    fn every_alias_names_a_command() {
        for (alias, command) in ALIASES {
            assert_eq!(line(alias).path, *command);
        }
    }

    #[test]
    fn flags_move_and_values_stay() {
        for (typed, expected) in [
            ("-c status -q status", "-c status -q cluster status"),
            ("get status", "get status"),
            ("user can u INCRBY k -1 -o json", "user can -o json -- u INCRBY k -1"),
            ("exec DEL k -c staging -ojson", "exec -c staging -ojson -- DEL k"),
            ("exec ZRANGE z -inf -1 - --db 2 -- -c --", "exec --db 2 -- ZRANGE z -inf -1 - -c --"),
            ("user set u -config -quit -hset --role view -y", "user set --role view -y -- u -config -quit -hset"),
        ] {
            assert_eq!(line(typed).args[1..], expected.split(' ').collect::<Vec<_>>());
        }
    }
}
