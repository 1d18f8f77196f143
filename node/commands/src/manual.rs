//! Text for the command reference: command groups, syntax lines and descriptions of gateway behavior.
//!
//! Differences from Redis are in [`super::differences`]. The CLI does the page layout.

use super::{Arg, COMMANDS, Command, Gather, Routing};

/// The command groups, as pairs of the `COMMAND DOCS` group name and a heading.
pub const GROUPS: &[(&str, &str)] = &[
    ("generic", "Keys of any type"),
    ("string", "Strings"),
    ("hash", "Hashes"),
    ("list", "Lists"),
    ("set", "Sets"),
    ("sorted-set", "Sorted sets"),
    ("stream", "Streams"),
    ("bitmap", "Bitmaps"),
    ("hyperloglog", "HyperLogLog"),
    ("geo", "Geospatial"),
    ("pubsub", "Pub/sub"),
    ("transactions", "Transactions"),
    ("scripting", "Scripts and functions"),
    ("connection", "Connections and clients"),
    ("server", "Server"),
    ("cluster", "Cluster"),
];

/// Returns the commands in `group`, sorted by name. A container that cannot run on its own is represented only by its
/// subcommands.
pub fn in_group(group: &str) -> Vec<&'static Command> {
    let is_shown = |command: &&Command| command.docs.group == group && !(command.is_container && command.arity < -1);
    let mut commands: Vec<&Command> = COMMANDS.iter().filter(is_shown).collect();
    commands.sort_by_key(|command| command.name);
    commands
}

/// Returns a command's name as a client types it: `CLIENT LIST` for `client|list`.
pub fn title(name: &str) -> String {
    name.replace('|', " ").to_ascii_uppercase()
}

/// Returns a command's syntax in the notation of the Redis manual: `SET key value [NX | XX] …`
pub fn syntax(command: &Command) -> String {
    let mut words = vec![title(command.name)];
    match command.docs.args {
        // Commands that dcache always rejects have no documented arguments, so derive placeholders from the arity.
        [] => {
            let named = 1 + usize::from(command.container().is_some());
            let needed = usize::from(command.arity.unsigned_abs()).saturating_sub(named);
            let needed_word = if command.is_container { "subcommand" } else { "argument" };
            words.extend(std::iter::repeat_n(needed_word.to_string(), needed));
            if command.arity < 0 && !command.name.ends_with("|help") {
                words.push("[argument ...]".into());
            }
        }
        args => words.extend(args.iter().map(written)),
    }
    words.join(" ")
}

fn written(arg: &Arg) -> String {
    let inner = match arg.kind {
        "pure-token" => String::new(),
        "oneof" => {
            let choices = join(arg.args, " | ");
            let is_bare = arg.optional && arg.token.is_none() && !arg.multiple;
            if is_bare { choices } else { format!("<{choices}>") }
        }
        "block" => join(arg.args, " "),
        _ => arg.name.to_string(),
    };
    let once = match arg.token {
        Some(token) if inner.is_empty() => token.to_string(),
        Some(token) => format!("{token} {inner}"),
        None => inner.clone(),
    };
    let all = match (arg.multiple, arg.repeats_token) {
        (false, _) => once,
        (true, true) => format!("{once} [{once} ...]"),
        (true, false) => format!("{once} [{inner} ...]"),
    };
    if arg.optional { format!("[{all}]") } else { all }
}

fn join(args: &[Arg], between: &str) -> String {
    args.iter().map(written).collect::<Vec<_>>().join(between)
}

/// Returns a description of how the gateway runs commands with the given strategy.
pub fn at_gateway(routing: Routing) -> &'static str {
    match routing {
        Routing::Local => "Runs locally on the node that receives it.",
        Routing::Single => "Runs on the node that owns the key.",
        Routing::Named => "Runs on the node that it names.",
        Routing::Split(_) => {
            "Each owner runs it for its own keys, and the replies are merged. It is atomic across nodes."
        }
        Routing::SameSlot => {
            "Runs on the node that owns the keys. If they are on several nodes, one of those locks the keys, \
                 fetches the values and writes the result, which is atomic."
        }
        Routing::Sequential => {
            "Each owner is asked about its own keys. Unless it may block, it is atomic across nodes."
        }
        Routing::Script => "Runs on the node that owns most of the declared keys. It is atomic across nodes.",
        Routing::Clients => "Covers the clients of all nodes that are up.",
        Routing::Everywhere(Gather::Cursor) => "One node at a time returns its own keys.",
        Routing::Everywhere(Gather::Any) => "Runs on every node, and one of the replies is returned.",
        Routing::Everywhere(_) => "Every node runs it for its own keys, and the replies are merged.",
        Routing::Proposed => {
            "The receiving node commits the change to the cluster metadata and replies once it has applied \
                 the change. This also applies on the cluster port."
        }
        Routing::Broadcast => {
            "Runs on the receiving node, which coordinates with the other affected nodes. This also \
                 applies on the cluster port."
        }
        Routing::Stats => {
            "Every node reports its own statistics, and the values are summed. Nodes that are down are \
                 skipped."
        }
        Routing::WaitForReplicas => {
            "Queries the owners of the keys that the client wrote. This also applies on the cluster port."
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn syntax_of(name: &str) -> String {
        syntax(COMMANDS.iter().find(|command| command.name == name).expect("a command"))
    }

    #[test]
    fn every_command_belongs_to_a_listed_group() {
        let mut shown: Vec<&str> =
            GROUPS.iter().flat_map(|(group, _)| in_group(group)).map(|command| command.name).collect();
        let mut all: Vec<&str> = COMMANDS
            .iter()
            .filter(|command| !command.is_container || command.name == "command")
            .map(|command| command.name)
            .collect();
        shown.sort_unstable();
        all.sort_unstable();
        assert_eq!(shown, all);
    }

    #[test]
    fn syntax_matches_redis_manual() {
        assert_eq!(syntax_of("get"), "GET key");
        assert_eq!(syntax_of("del"), "DEL key [key ...]");
        assert_eq!(syntax_of("mset"), "MSET key value [key value ...]");
        assert_eq!(syntax_of("expire"), "EXPIRE key seconds [NX | XX | GT | LT]");
        assert_eq!(syntax_of("client|kill").split(' ').take(2).collect::<Vec<_>>(), ["CLIENT", "KILL"]);
        assert_eq!(
            syntax_of("sort_ro"),
            "SORT_RO key [BY by-pattern] [LIMIT offset count] [GET get-pattern [GET get-pattern ...]] [ASC | DESC] [ALPHA]"
        );
        assert_eq!(
            syntax_of("zunion"),
            "ZUNION numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX>] [WITHSCORES]"
        );
        assert_eq!(syntax_of("dbsize"), "DBSIZE");
    }

    #[test]
    fn undocumented_arguments_are_derived_from_arity() {
        assert_eq!(syntax_of("cluster|meet"), "CLUSTER MEET argument argument [argument ...]");
        assert_eq!(syntax_of("shutdown"), "SHUTDOWN [argument ...]");
        assert_eq!(syntax_of("config|help"), "CONFIG HELP");
        assert_eq!(syntax_of("config"), "CONFIG subcommand [argument ...]");
    }

    #[test]
    fn syntax_brackets_are_balanced() {
        for command in &COMMANDS {
            let syntax = syntax(command);
            for (open, close) in [('[', ']'), ('<', '>')] {
                assert_eq!(syntax.matches(open).count(), syntax.matches(close).count(), "{syntax}");
            }
            assert!(!syntax.contains("  ") && !syntax.contains("[]") && !syntax.contains("<>"), "{syntax}");
            assert!(!at_gateway(command.routing).is_empty());
        }
    }
}
