//! Makes a permission error name the role that the whole command needs.
//!
//! Most commands read before they write, so the node rejects the read and names only the `view` role.

use crate::args::line::CommandLine;
use dcache_app::error::CliError;
use dcache_app::exit::Exit;
use dcache_protocol::Role;

/// Replaces the `view` role in a node's rejection if the command needs a higher one.
pub fn name_required_role(line: &CommandLine, error: CliError) -> CliError {
    if error.exit != Exit::Auth {
        return error;
    }
    let role = required_role(line);
    let replace = |text: &String| {
        let phrases = ["requires the", "login with the", "--role"].iter();
        phrases.fold(text.clone(), |text, phrase| text.replace(&format!("{phrase} view"), &format!("{phrase} {role}")))
    };
    CliError { message: replace(&error.message), hints: error.hints.iter().map(replace).collect(), ..error }
}

fn required_role(line: &CommandLine) -> Role {
    let words: Vec<&str> = line.path.split(' ').collect();
    match words[..] {
        // The node evaluates the dry runs of these commands.
        ["apply"] | ["config", "set" | "unset" | "edit" | "rollback"] => Role::Operate,
        ["cluster", "init" | "recover"] => Role::Admin,
        _ if line.has("--dry-run") || line.has("--plan") => Role::View,
        [.., "status" | "list" | "show" | "watch" | "plan"] => Role::View,
        _ if line.args.iter().any(|arg| arg.as_encoded_bytes().starts_with(b"--force=")) => Role::Admin,
        ["cert", "rotate"] if !line.has("--root") => Role::Admin,
        ["user", "set" | "delete" | "passwd" | "import"] | ["cluster", "forget"] | ["node", "discard-files"] => {
            Role::Admin
        }
        ["cluster" | "rebalance" | "op" | "namespace" | "pin" | "cert" | "slowlog" | "trace", ..]
        | ["node", "logs" | "reload"]
        | ["source", "run" | "delete"]
        | ["snapshot", "create"] => Role::Operate,
        _ => Role::View,
    }
}
