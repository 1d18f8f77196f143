//! Tests of polling a control API that is slow on some routes.

use super::status;
use crate::event::Wants;
use crate::fetch::{STATUS_AGE_MAX, poll};
use dcache_client::Control;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::time::Duration;

#[tokio::test]
async fn status_is_refetched_after_slow_request() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let control = Control::new(&[listener.local_addr().expect("bound").to_string()], Duration::from_secs(30));
    std::thread::spawn(move || {
        let mut second = 0;
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            if head.contains("/v1/advice") {
                std::thread::sleep(STATUS_AGE_MAX * 2);
                second = 2;
            }
            let mut body = serde_json::to_value(status(second)).expect("serializable");
            (body["apiVersion"], body["kind"]) = ("dcache/v1".into(), "ClusterStatus".into());
            // The client may open a connection and close it unused.
            let _ = stream.write_all(format!("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{body}").as_bytes());
        }
    });
    let wants = Wants { advice: true, ..Wants::default() };
    let fetched = poll(control.expect("a valid endpoint"), wants, tokio::time::Instant::now()).await;
    assert_eq!(fetched.cluster.map(|cluster| cluster.at_unix_ms), Ok(status(2).at_unix_ms));
}
