//! Test transcripts: lists of requests and their expected replies.
//!
//! Each line has the form `request => reply`. In the reply, a space stands for CRLF and `\0` for a zero byte. The line
//! `~ 1500` advances the clock by 1500 ms, and `#` starts a comment line. The transcripts in `.txt` files were recorded
//! from a Redis server.

use crate::tests::fixture::{self, Caller};
use std::fmt::Write;
use std::time::Duration;

/// Sends every request in `transcript` through `client`, then reports all mismatched replies together.
pub fn play(client: &mut Caller<'_>, transcript: &str) {
    let mut expected = String::new();
    let mut received = String::new();
    for line in transcript.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(ms) = line.strip_prefix("~ ") {
            fixture::pass(Duration::from_millis(ms.parse().expect("a number of milliseconds")));
            continue;
        }

        let (request, reply) = line.split_once(" =>").expect("request => reply");
        let actual = client.run(request).replace("\r\n", " ").replace('\0', "\\0");
        writeln!(expected, "{request} => {}", reply.trim()).expect("writing to a String cannot fail");
        writeln!(received, "{request} => {}", actual.trim()).expect("writing to a String cannot fail");
    }

    assert!(!expected.is_empty(), "the transcript contains no requests");
    if received != expected {
        let wrong: Vec<String> = expected
            .lines()
            .zip(received.lines())
            .filter(|(expected, received)| expected != received)
            .map(|(expected, received)| format!("expected {expected}\n     got {received}"))
            .collect();
        panic!("{} replies differ\n{}", wrong.len(), wrong.join("\n"));
    }
}
