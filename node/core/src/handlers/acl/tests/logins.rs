//! Tests of password guessing and of logins with API tokens.

use super::{set, *};
use crate::session::Step;
use dcache_protocol::Epoch;
use dcache_protocol::token::{RANDOM_BYTES, Token, id_in, text_of};
use dcache_protocol::user::hash_password;
use std::sync::Arc;

/// Sends `input` on a new connection from `host`, and returns the delay of the last reply without waiting for it.
fn delay_ms(cluster: &Cluster, host: &str, listener_kind: ListenerKind, input: &str) -> u128 {
    let mut client = cluster.client_of_host(host, 0, listener_kind);
    match client.session.advance(&client.node, input.replace('|', "\r\n").as_bytes(), &mut Vec::new()).step {
        Step::Forward(pending_reply) => pending_reply.delay.as_millis(),
        _ => 0,
    }
}

#[test]
fn guesses_share_a_delay_across_connections() {
    let cluster = Cluster::new(1);
    set(&mut cluster.client(0, ListenerKind::Gateway), "default resetpass >secret");
    let delay = |host, input| delay_ms(&cluster, host, ListenerKind::Gateway, input);
    assert_eq!(delay("192.0.2.7", "AUTH one|"), 100);
    assert_eq!(delay("192.0.2.7", "HELLO 3 AUTH default two|"), 200);
    assert_eq!(delay_ms(&cluster, "192.0.2.7", ListenerKind::Memcached, "set a 0 0 9|default 3|"), 300);
    assert_eq!(delay("192.0.2.7", "AUTH secret|"), 300, "a fast reply would reveal the password");
    assert_eq!(delay("192.0.2.8", "AUTH secret|"), 0, "other addresses are not affected");
    assert_eq!(cluster.client_of_host("192.0.2.7", 0, ListenerKind::Gateway).request("AUTH secret"), "+OK|");
}

#[test]
fn transaction_gets_only_one_guess() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    set(&mut client, "u on >secret +@all");
    assert_eq!(delay_ms(&cluster, "192.0.2.7", ListenerKind::Gateway, "MULTI|AUTH u one|AUTH u two|EXEC|"), 200);
    client.send(b"MULTI\r\nAUTH u one\r\nAUTH u secret\r\n");
    assert_eq!(client.request("EXEC").matches("-WRONGPASS").count(), 2);
    assert_eq!(client.request("AUTH u secret"), "+OK|");
}

#[test]
fn revoked_and_expired_tokens_lose_their_connections() {
    let cluster = Cluster::new(1);
    set(&mut cluster.client(0, ListenerKind::Gateway), "u on >secret +@all");
    let texts = [1, 2].map(|byte| text_of(&[byte; RANDOM_BYTES]));
    let publish = |texts: &[String]| {
        let token = |text: &String| Token {
            id: id_in(text.as_bytes()).expect("a token").into(),
            name: "ci".into(),
            hash: hash_password(text.as_bytes()),
            made_unix_ms: 0,
            ends_unix_ms: fixture::UNIX_MS + 10_000,
        };
        let mut metadata = (*cluster.nodes[0].view().metadata).clone();
        Arc::make_mut(metadata.users.get_mut("u").expect("a user")).tokens = texts.iter().map(token).collect();
        metadata.epoch = Epoch(metadata.epoch.0 + 1);
        cluster.publish(&metadata);
    };
    publish(&texts);
    let mut clients = [texts[0].as_str(), texts[1].as_str(), "secret"].map(|password| {
        let mut client = cluster.client(0, ListenerKind::Gateway);
        assert_eq!(client.call(&["AUTH", "u", password]), "+OK\r\n");
        client
    });
    let mut are_open = || clients.each_mut().map(|client| client.request("PING") == "+PONG|");
    publish(&texts[1..]);
    cluster.nodes[0].sample();
    assert_eq!(are_open(), [false, true, true]);
    fixture::pass(Duration::from_secs(11));
    cluster.nodes[0].sample();
    assert_eq!(are_open(), [false, false, true]);
}
