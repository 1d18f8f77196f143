//! A client for memcached's text protocol.

use crate::Node;
use crate::resp::RespClient;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;

/// The flags of a node that serves memcached clients.
pub const FLAGS: [&str; 2] = ["--memcached", "127.0.0.1:0"];

/// Sends `requests` to a node that was started with [`FLAGS`], and returns all replies. `|` stands for CRLF in both.
pub fn exchange(node: &Node, requests: &str) -> String {
    let log = node.log();
    let address = log.rsplit("memcached").find_map(|rest| rest.split_whitespace().next()?.parse::<SocketAddr>().ok());
    let client = RespClient::connect(&address.unwrap().to_string());

    let mut stream = client.stream();
    stream.write_all(format!("{requests}mn|").replace('|', "\r\n").as_bytes()).unwrap();

    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    lines.take_while(|line| line != "MN").map(|line| line + "|").collect()
}
