//! Tests of the fast path for runs of plain requests.

use super::*;

#[test]
fn pipelined_requests_match_individual_replies_and_counts() {
    let rows: &[&[&str]] = &[
        &["SET", "k", "1"],
        &["SET", "l", "2"],
        &["GET", "k"],
        &["GET", "l"],
        &["get", "none"],
        &["RPUSH", "list", "a"],
        &["GET", "k"],
        &["GET", "list"],
        &["GET", "l"],
        &["INCR", "k"],
        &["INCR", "list"],
        &["INCR", "k"],
        &["GET", "k", "more"],
        &["GET", "k"],
        &["OBJECT", "ENCODING", "k"],
        &["OBJECT", "REFCOUNT", "k"],
        &["SELECT", "1"],
        &["GET", "k"],
        &["SET", "k", "other"],
        &["SELECT", "0"],
        &["GET", "k"],
        &["MULTI"],
        &["GET", "k"],
        &["GET", "l"],
        &["EXEC"],
        &["CLIENT", "REPLY", "SKIP"],
        &["GET", "k"],
        &["GET", "l"],
    ];
    let requests: Vec<Vec<u8>> = rows.iter().map(|args| request(args)).collect();
    let replies = |chunks: &[Vec<u8>]| {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let replies: Vec<u8> = chunks.iter().flat_map(|chunk| client.send(chunk)).collect();
        (String::from_utf8_lossy(&replies).into_owned(), client.node.stats().totals())
    };
    let alone = replies(&requests);
    assert!(
        alone.0.starts_with("+OK\r\n+OK\r\n$1\r\n1\r\n$1\r\n2\r\n$-1\r\n:1\r\n$1\r\n1\r\n-WRONGTYPE"),
        "{}",
        alone.0
    );
    assert_eq!(replies(&[requests.concat()]), alone);
}

#[test]
fn every_pipelined_request_is_checked_against_acl() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.request("ACL SETUSER ana on nopass +get +set ~app:* %R~ro:* %W~wo:* (+incr ~n:*)\r\nAUTH ana x");
    let denied = "-NOPERM No permissions to access a key|";
    for (row, replies) in [
        ("SET app:1 v|SET apx v|SET ro:1 v|SET wo:1 v|SET wo:1 v GET|SET n:1 v", "+OK|!!+OK|!!"),
        ("GET app:1|GET wo:1|GET ro:1|GET \"\"|GET app:2", "$1|v|!$-1|!$-1|"),
        ("INCR n:1|INCR app:3|INCR n:1", ":1|!:2|"),
        ("STRLEN app:1", "-NOPERM User ana has no permissions to run the 'strlen' command|"),
    ] {
        assert_eq!(client.request(&row.replace('|', "\r\n")), replies.replace('!', denied), "{row}");
    }
}
