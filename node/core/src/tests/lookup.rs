//! The replies to unknown commands and wrong arguments.

use super::fixture::Cluster;
use super::transcript::play;
use dcache_state::clients::listener_kind::ListenerKind;

#[test]
fn unknown_commands_and_wrong_arity_are_rejected() {
    let cluster = Cluster::new(1);
    let long = "x".repeat(300);
    let shown = &long[..128];
    play(
        &mut cluster.client(0, ListenerKind::Gateway),
        &format!(
            "FOO => -ERR unknown command 'FOO', with args beginning with:
             foo a \"b c\" => -ERR unknown command 'foo', with args beginning with: 'a' 'b c'
             {long} => -ERR unknown command '{shown}', with args beginning with:
             foo {long} b => -ERR unknown command 'foo', with args beginning with: '{shown}'
             GET => -ERR wrong number of arguments for 'get' command
             get a b => -ERR wrong number of arguments for 'get' command
             MSET a 1 b => -ERR wrong number of arguments for 'mset' command
             CLIENT => -ERR wrong number of arguments for 'client' command
             OBJECT FREQ => -ERR wrong number of arguments for 'object|freq' command
             object Foo a => -ERR unknown subcommand 'Foo'. Try OBJECT HELP.
             COMMAND {long} => -ERR unknown subcommand '{shown}'. Try COMMAND HELP.
             GET|x a => -ERR unknown command 'GET|x', with args beginning with: 'a'
             object|freq a => -ERR unknown command 'object|freq', with args beginning with: 'a'"
        ),
    );
}

#[test]
fn operands_are_not_mistaken_for_keywords() {
    let cluster = Cluster::new(1);
    play(
        &mut cluster.client(0, ListenerKind::Gateway),
        "COMMAND GETKEYS SORT l STORE store ALPHA => *2 $1 l $5 store
         COMMAND GETKEYS SORT l STORE d BY store ALPHA => *2 $1 l $1 d
         COMMAND GETKEYS SORT l GET store ALPHA => *1 $1 l
         COMMAND GETKEYS SORT l STORE a LIMIT 0 1 STORE b => *2 $1 l $1 b
         COMMAND GETKEYS GEORADIUS g 0 0 1 m STORE store ASC => *2 $1 g $5 store
         COMMAND GETKEYS GEORADIUSBYMEMBER g store 1 m STOREDIST store ASC => *2 $1 g $5 store",
    );
}
