//! Fake servers, for responses that a real node of this release never sends and for misbehaving nodes.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

/// Starts a listener that passes each connection to `serve`, and returns its address. Its thread runs until the process
/// exits.
pub fn listen(serve: impl Fn(TcpStream) + Send + Sync + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        // Keep every connection open, so that a silent server does not close it when `serve` returns.
        let mut held = Vec::new();
        for stream in listener.incoming().flatten() {
            held.extend(stream.try_clone());
            serve(stream);
        }
    });
    address
}

/// Starts a fake control API that responds to every request with `status` and `body`. Returns its address.
pub fn control(status: u16, body: String) -> String {
    listen(move |mut stream| {
        let mut reader = BufReader::new(stream.try_clone().unwrap());
        let mut line = String::new();
        while reader.read_line(&mut line).is_ok_and(|read| read > 2) {
            line.clear();
        }
        let head =
            format!("HTTP/1.1 {status} x\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n", body.len());
        // The client may have disconnected.
        let _ = stream.write_all((head + &body).as_bytes());
        let _ = stream.shutdown(std::net::Shutdown::Both);
    })
}

/// Starts the fake control API of a node that reports the given `gateway` address and `version`. Returns its address.
pub fn control_of(gateway: &str, version: &str) -> String {
    let node = serde_json::json!({
        "apiVersion": "dcache/v1", "kind": "Node", "warnings": [],
        "id": "0000000000000001", "name": "fake", "zone": "", "weight": 100, "version": version,
        "addresses": {"gateway": gateway, "cluster": "127.0.0.1:1", "control": "127.0.0.1:1", "peers": "127.0.0.1:1"},
        "memoryBytes": 1, "pid": 1, "clusterId": "", "clusterName": "", "dataDir": "", "items": 0
    });
    control(200, node.to_string())
}

/// Starts a fake gateway that sends `reply` in response to the first bytes of each connection. Returns its address.
pub fn gateway(reply: &'static [u8]) -> String {
    listen(move |mut stream| {
        let mut request = [0; 4096];
        if stream.read(&mut request).is_ok() {
            let _ = stream.write_all(reply);
        }
    })
}

/// Starts a listener that accepts connections and never responds. Returns its address.
pub fn silent() -> String {
    listen(|_| {})
}

/// Returns an address at which nothing listens.
pub fn closed(home: &super::Home) -> String {
    home.free_address()
}
