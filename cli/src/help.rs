//! Help content that clap does not generate: the grouped top-level page, examples and topics.
//!
//! [`tree`] returns the command tree with this content added. Parsing, completions and man pages all use that tree.

pub mod complete;
pub mod docs;
mod examples;
pub mod layout;
pub mod redis_commands;
pub mod roles;
pub mod suggestions;
pub mod topics;
pub mod usage;

use dcache_app::verbs::GROUPS;

use crate::args::Cli;
use crate::local::ports::FIRST_PORT_VARIABLE;
use clap::{Command, CommandFactory};
use dcache_app::candidates;
use dcache_app::exit::Exit;
use examples::{EXAMPLES, Example};
use layout::{beside, commented, wrapped};
use std::fmt::Write as _;

/// The column at which the top-level page describes a command.
const ABOUT_COLUMN: usize = 15;

/// Getting-started examples for the top-level help page.
const FIRST_STEPS: &[(&str, &str)] = &[
    ("dcache cluster init --local 3 --detach", "start three nodes in the background"),
    ("dcache set greeting hello --ttl 10m", "cache a value for ten minutes"),
    ("dcache get greeting", "read it back"),
    ("dcache cluster status", "check the cluster's health"),
    ("dcache top", "open the live dashboard"),
];

/// The commands on the first screen, each with a description that fits on its line.
const FIRST_COMMANDS: [(&str, &str); 12] = [
    ("node start", "Run a node on this machine"),
    ("cluster init", "Form a cluster, or start one on this machine"),
    ("cluster status", "Show the cluster's health"),
    ("cluster stop", "Stop a cluster on this machine"),
    ("set", "Store a value"),
    ("get", "Print a value"),
    ("del", "Delete keys"),
    ("scan", "List keys"),
    ("exec", "Run any Redis command"),
    ("import", "Load keys from a file or a Redis server"),
    ("top", "Open the live dashboard"),
    ("doctor", "Find problems and suggest fixes"),
];

/// Returns the command tree, with the examples and the first screen added.
pub fn tree() -> Command {
    with_examples(Cli::command(), "").override_help(first_screen())
}

fn with_examples(mut command: Command, path: &str) -> Command {
    let names: Vec<String> = command.get_subcommands().map(|sub| sub.get_name().to_string()).collect();
    for name in names {
        let path = if path.is_empty() { name.clone() } else { format!("{path} {name}") };
        command = command.mut_subcommand(name, |sub| with_examples(sub, &path));
    }
    let Some(examples) = examples_of(path) else { return command };
    let mut text = format!("Examples:\n{}", commented(examples));
    if path == "top" {
        text.push_str("\nKeys:\n");
        for (keys, about) in dcache_tui::keys() {
            text += &beside(" ", &keys, &about, 19);
        }
    }
    command.after_help(text.trim_end().to_string())
}

/// Returns the examples for a command. `path` is the command line after `dcache`, such as `cluster init`.
pub fn examples_of(path: &str) -> Option<&'static [Example]> {
    EXAMPLES.iter().find(|(of, _)| *of == path).map(|(_, examples)| *examples)
}

/// Returns the page that `dcache` and `dcache --help` print. It fits an 80x24 terminal.
pub fn first_screen() -> String {
    let mut page = String::from("A distributed, Redis-compatible cache\nUsage: dcache [OPTIONS] <COMMAND>\n\n");
    for (name, about) in FIRST_COMMANDS {
        page += &beside(" ", name, about, 18);
    }

    let _ = writeln!(page, "\nGet started\n{}", commented(&FIRST_STEPS[..3]));
    page.push_str("Run dcache help for all commands and topics, or dcache COMMAND -h for flags.\n");
    page
}

/// Returns the list of all commands and topics, which `dcache help` prints.
pub fn top_page(tree: &Command) -> String {
    let about = tree.get_about().map(ToString::to_string).unwrap_or_default();
    let mut page = format!("{}\nUsage: dcache [OPTIONS] <COMMAND>\n", wrapped(&about, 0));
    for (group, names) in GROUPS {
        let _ = writeln!(page, "\n{group}");
        for name in *names {
            let Some(command) = tree.find_subcommand(name) else { continue };
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            page += &beside(" ", name, &about, ABOUT_COLUMN);

            let verbs: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
            if !verbs.is_empty() {
                page += &wrapped(&verbs.join(", "), ABOUT_COLUMN + 2);
            }
        }
    }

    let _ = writeln!(page, "\nExamples\n{}", commented(FIRST_STEPS));
    page.push_str(
        "Global options (for the full list, run dcache help options)\n  \
         -c CONTEXT, --endpoint HOST:PORT, -o table|wide|json|yaml|ndjson|name,\n  \
         -q, -v, -y, --timeout DUR, --color WHEN\n\nTopics (dcache help TOPIC)\n",
    );
    page.push_str(&wrapped(&topics::listing(), 2));
    page
}

/// Returns the text of a help topic, or `None` if there is no such topic.
pub fn topic(name: &str) -> Option<String> {
    Some(match name {
        "exit-codes" => exit_codes(),
        "environment" => environment(),
        "options" => Cli::command().help_template("Global options\n\n{options}").render_long_help().to_string(),
        "formats" => FORMATS.into(),
        "patterns" => PATTERNS.into(),
        "glossary" => GLOSSARY.into(),
        "commands" => redis_commands::text(&[]).ok()?,
        _ => return docs::text(name),
    })
}

fn exit_codes() -> String {
    let mut text = String::from("Exit codes\n\n");
    for exit in Exit::ALL {
        text += &beside(" ", &format!("{:>3}  {}", exit.code(), exit.name()), exit.meaning(), 21);
    }

    text.push('\n');
    text.push_str(&wrapped(
        "A node or a foreground local cluster exits with 0 after a graceful shutdown on SIGINT or \
             SIGTERM. Any other command is terminated by the signal, which a shell reports as 130 or 143. A \
             command that is watching an operation exits with 130 on Ctrl-C, and the operation \
             continues. cluster status --check never exits with 0 if a replica is missing (COPY-01, COPY-02), \
             a node is unreachable (NODE-01, NODE-02), a lost voter has not been replaced (META-04) or an \
             operation is unfinished (OPER-01, OPER-02). Other warnings fail the check only with --strict.",
        0,
    ));
    text
}

/// Returns the `environment` topic. Variables that are declared on flags are read from the command tree.
fn environment() -> String {
    let tree = Cli::command();
    let mut text = String::from("Environment variables (flags take precedence)\n\n");
    let mut line = |name: &str, about: &str| {
        text += &beside(" ", name, about, 22);
    };

    line("DCACHE_CONTEXT", "named cluster to use; same as --context");
    line("DCACHE_ENDPOINTS", "comma-separated control API addresses; overrides DCACHE_CONTEXT");
    line("DCACHE_CACERT", "CA certificates for verifying nodes; same as --cacert, but a context's CA overrides it");
    line("DCACHE_CERT", "client certificate; same as --cert");
    line("DCACHE_CERT_KEY", "private key of the client certificate; same as --cert-key");
    line("DCACHE_USER", "user to log in as; same as --user (set DCACHE_PASSWORD_FILE for the password)");
    line("DCACHE_TOKEN_FILE", "file containing a token; same as --token-file");

    for arg in tree.get_arguments() {
        if let Some(env) = arg.get_env()
            && let Some(long) = arg.get_long()
        {
            line(&env.to_string_lossy(), &format!("same as --{long}"));
        }
    }

    line("NO_COLOR", "disables color if set and not empty");
    line("CLICOLOR_FORCE", "enables color even without a terminal, unless 0 or empty; NO_COLOR overrides it");
    line("XDG_CONFIG_HOME", "base directory for dcache/config.yaml; defaults to ~/.config");
    line(
        "XDG_STATE_HOME",
        "base directory for local clusters and crash reports, in dcache/; defaults to ~/.local/state",
    );
    line(
        "XDG_DATA_HOME",
        "base directory for node data, in dcache/, unless --data-dir is set; defaults to ~/.local/share",
    );
    line("DCACHE_LOG", "log level of a node: error, warn, info, debug, or module=level");
    line(candidates::TIMEOUT_VARIABLE, "time that tab completion waits for the cluster; defaults to 150ms");
    line(FIRST_PORT_VARIABLE, "lowest port of new local nodes; defaults to 6379 for gateways, and 7400 otherwise");

    text.push_str(
        "\nFor dcache cluster init\n\n  DCACHE_FAILURE_TIMEOUT  same as --failure-timeout; overrides the file\n",
    );

    text.push_str("\nFor dcache node start\n\n");
    let start = tree.find_subcommand("node").and_then(|node| node.find_subcommand("start"));
    for arg in start.into_iter().flat_map(Command::get_arguments) {
        if let Some(env) = arg.get_env()
            && let Some(long) = arg.get_long()
        {
            let _ = writeln!(text, "  {:18}  same as --{long}", env.to_string_lossy());
        }
    }

    text
}

const FORMATS: &str = "\
Output formats (-o)

  table    aligned columns, in color only on a terminal
  wide     a table with additional columns
  json     one object with apiVersion, kind, the result's fields and warnings;
           lists are under items
  yaml     the same object as YAML
  ndjson   one JSON object per line, for each list item or each refresh of
           --watch
  name     names only, one per line
  help     a description of the command's columns and fields

-o jsonpath=TEMPLATE prints parts of the JSON object, as kubectl does. A
template is text with {PATH}, {\"literal\"} and {range PATH}...{end}. A path
consists of .field, ['field'], [N], [*] and [?(@.field==VALUE)], or !=. For
example: -o jsonpath='{.items[*].name}'

In JSON, copies and backups count replicas, and opsASecond means opsPerSecond.

Data is written to stdout and everything else to stderr. Numbers in JSON are
unformatted bytes, milliseconds or counts. With json and ndjson, an error is
written to stderr as one JSON object:
{\"error\":{\"code\":...,\"exit\":...,\"message\":...,\"hint\":...,\"details\":...}}

get writes the value byte for byte. On a terminal, it adds a newline after text,
and prints binary values only with --raw. In JSON, a value is either text
(encoding utf8) or base64 (encoding base64).
";

const PATTERNS: &str = "\
Patterns (scan, del --pattern)

  *       matches zero or more bytes
  ?       matches one byte
  [abc]   matches one of the listed bytes; [a-z] matches a range, and [^a] any
          byte except a
  \\       escapes the next character

Quote patterns so that the shell does not expand them. A key that exists for the
whole scan is returned at least once. A key that is added or deleted during the
scan may or may not be returned.
";

const GLOSSARY: &str = "\
Glossary

  node         one dcache process
  gateway      the port on which a node acts as one standalone Redis server for
               the whole cluster
  slot         one of the 16384 hash slots that keys map to
  partition    a range of slots; the unit of replication and rebalancing
  primary      the node that executes a partition's writes
  replica      another node that holds a partition; an in-sync replica can be
               promoted
  failover     promotion of a replica after its primary has failed
  switchover   a planned change of primary, which loses no writes
  failback     the return of a partition to its preferred primary
  lease        a node's time-limited permission to act as a primary
  metadata     membership, partition assignments, namespaces, users and
               settings, stored in a Raft log
  voter        a node that votes in Raft elections and on metadata changes
  quorum       a majority of the voters, needed for a failover or any other
               metadata change
  epoch        a number that increases with every metadata change that clients
               can see
  operation    a long-running change such as a rebalance; one runs at a time
  namespace    a set of keys, selected by prefix or database, with its own
               limits and policies
  eviction     removal of an entry to free memory, as opposed to expiry at the
               end of its TTL
  policy       the rule that chooses entries to evict: auto, lru, lfu, fifo,
               s3-fifo, w-tinylfu, lhd, cost, random or none
  context      a named cluster in the CLI's config file
  finding      a problem reported by a health check, with a stable ID
";

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn leaves(command: &Command, path: &str, found: &mut Vec<String>) {
        for sub in command.get_subcommands() {
            let path = if path.is_empty() { sub.get_name().to_string() } else { format!("{path} {}", sub.get_name()) };
            // A command that can run without a subcommand needs its own examples.
            if !sub.is_subcommand_required_set() {
                found.push(path.clone());
            }
            leaves(sub, &path, found);
        }
    }

    #[test]
    fn command_tree_passes_clap_validation() {
        tree().debug_assert();
    }

    #[test]
    fn top_page_lists_every_command_in_one_group() {
        let tree = tree();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        let mut commands: Vec<&str> = tree.get_subcommands().map(Command::get_name).collect();
        grouped.sort_unstable();
        commands.sort_unstable();
        assert_eq!(grouped, commands);
        let page = top_page(&tree);
        for command in tree.get_subcommands() {
            for verb in command.get_subcommands() {
                assert!(page.contains(verb.get_name()), "{} {}", command.get_name(), verb.get_name());
            }
        }
    }

    #[test]
    fn first_screen_fits_and_names_real_commands() {
        let page = first_screen();
        assert!(page.lines().count() < 24, "the prompt needs a line too");
        assert!(page.lines().all(|line| line.chars().count() <= layout::WIDTH));

        let tree = tree();
        for (path, _) in FIRST_COMMANDS {
            assert!(path.split(' ').try_fold(&tree, |command, name| command.find_subcommand(name)).is_some(), "{path}");
        }
    }

    #[test]
    fn every_command_has_two_to_four_valid_examples() {
        let mut found = Vec::new();
        leaves(&tree(), "", &mut found);
        let examples: Vec<&str> = EXAMPLES.iter().map(|(path, _)| *path).collect();
        assert_eq!(found.iter().map(String::as_str).collect::<Vec<_>>(), examples);
        let mut tree = dcache_app::flags::without_environment(tree());
        for (path, examples) in EXAMPLES {
            assert!((2..=4).contains(&examples.len()), "{path}");
            for (line, _) in *examples {
                let begins = line.find("dcache").unwrap();
                let command = line[begins..].split(['|', '>', '<', '&', ')']).next().unwrap();
                let words = command.split_whitespace().map(|word| word.trim_matches('\''));
                let words = crate::args::line::CommandLine::new(&tree, words.map(Into::into).collect()).args;
                tree.try_get_matches_from_mut(words).unwrap_or_else(|error| panic!("{line}: {error}"));
            }
        }
    }

    #[test]
    fn topics_exist_and_list_all_exit_codes() {
        assert!(topics::names().all(|name| topic(name).is_some()));
        let text = exit_codes().split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(Exit::ALL.iter().all(|exit| text.contains(exit.name()) && text.contains(exit.meaning())));
        assert!(environment().contains("DCACHE_TIMEOUT") && environment().contains("DCACHE_DATA_DIR"));
    }

    #[test]
    fn top_page_and_topics_fit_the_terminal() {
        let topics = ["exit-codes", "environment", "formats", "patterns", "glossary"].map(|name| topic(name).unwrap());

        for line in top_page(&tree()).lines().chain(topics.concat().lines()) {
            assert!(line.chars().count() <= layout::WIDTH, "{line}");
        }
    }

    #[test]
    fn short_flags_are_consistent_across_commands() {
        fn walk(command: &Command) {
            for arg in command.get_arguments() {
                let expected = match arg.get_short() {
                    Some('o') => "output",
                    Some('f') if arg.get_id() == "follow" => "follow",
                    Some('f') => "file",
                    Some('n') => "namespace",
                    Some('c') => "context",
                    Some('q') => "quiet",
                    Some('v') => "verbose",
                    Some('y') => "yes",
                    Some('w') => "watch",
                    Some(other) if arg.get_id() != "help" && arg.get_id() != "version" => {
                        panic!("unexpected short flag -{other} in {}", command.get_name())
                    }
                    _ => continue,
                };
                assert_eq!(arg.get_long(), Some(expected), "{}", command.get_name());
            }
            for subcommand in command.get_subcommands() {
                walk(subcommand);
            }
        }
        walk(&tree());
    }
}
