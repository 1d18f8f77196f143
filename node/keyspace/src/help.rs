//! Replies to `<COMMAND> HELP`, in Redis's layout.

use dcache_protocol::resp::reply::Reply;

/// Writes the help of `container` from pairs of a subcommand's usage and its one-line description.
pub fn of(reply: &mut Reply<'_>, container: &str, subcommands: &[(&str, &str)]) {
    reply.array(1 + (subcommands.len() + 1) * 2);
    reply.simple(&format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    for (usage, meaning) in subcommands.iter().chain(&[("HELP", "Print this help.")]) {
        reply.simple(usage);
        reply.simple(&format!("    {meaning}"));
    }
}

/// Writes preformatted help lines as an array of simple strings.
pub fn lines(reply: &mut Reply<'_>, lines: &[&str]) {
    reply.array(lines.len());
    for line in lines {
        reply.simple(line);
    }
}
