//! If the cluster changes between planning and starting an operation, the CLI plans again instead of failing.

use dcache_harness::{Home, Node, run, run_with_input, wait_until};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;

/// Calls `request` with the address of a proxy to the control API at `endpoint`. The proxy runs `change` just before it
/// forwards the first request that starts an operation.
fn with_change_before_start<T>(endpoint: &str, change: impl FnOnce() + Send, request: impl FnOnce(&str) -> T) -> T {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (change, is_over) = (Mutex::new(Some(change)), AtomicBool::new(false));
    thread::scope(|scope| {
        scope.spawn(|| {
            for client in listener.incoming().map(Result::unwrap).take_while(|_| !is_over.load(SeqCst)) {
                let (mut requests, mut client, change) = (client.try_clone().unwrap(), client, &change);
                let mut node = TcpStream::connect(endpoint).unwrap();
                let mut replies = node.try_clone().unwrap();
                scope.spawn(move || {
                    let mut bytes = vec![0; 1 << 16];
                    while let Ok(length @ 1..) = requests.read(&mut bytes) {
                        let starts = bytes.starts_with(b"POST /v1/operations HTTP");
                        if let Some(change) = change.lock().unwrap().take_if(|_| starts) {
                            change();
                        }
                        node.write_all(&bytes[..length]).unwrap();
                    }
                    let _ = node.shutdown(Shutdown::Both);
                });
                scope.spawn(move || std::io::copy(&mut replies, &mut client));
            }
        });
        let reply = request(&address);
        is_over.store(true, SeqCst);
        drop(TcpStream::connect(&address));
        reply
    })
}

#[test]
fn stale_plan_is_recomputed() {
    let home = Home::new();
    let nodes: Vec<Node> = (1..=3).map(|n| Node::start(&home, &format!("n{n}"), &[])).collect();
    let list: String = nodes.iter().map(|node| format!("  - peers: {}\n", node.peers)).collect();
    let file = home.file("cluster.yaml", format!("name: trio\npartitions: 32\nnodes:\n{list}"));
    let first = &nodes[0];
    first.ok(&home, &["cluster", "init", "-f", &file.to_string_lossy(), "--yes"]);
    wait_until("every replica is in sync", || {
        (first.run(&home, &["cluster", "status", "--check", "-q"]).code == 0).then_some(())
    });
    first.ok(&home, &["cluster", "drain", "n2", "--yes", "-q"]);

    let undrain = |name: &'static str| {
        let home = &home;
        move || drop(first.ok(home, &["cluster", "undrain", name]))
    };
    let drained = with_change_before_start(&first.control, undrain("n2"), |address| {
        run(home.dcache().env("DCACHE_ENDPOINTS", address).args(["cluster", "drain", "n3", "--yes"]))
    });
    assert_eq!(drained.code, 0, "{drained:?}");
    assert!(drained.stderr.contains("drain 0002 of n3"), "{drained:?}");

    // An interactive user is shown the new plan too, and can decline it.
    let line = format!("{} cluster drain n2", dcache_harness::binary());
    let declined = with_change_before_start(&first.control, undrain("n3"), |address| {
        let mut command = home.program("script");
        command.args(["-qec", &line, "/dev/null"]).env("DCACHE_ENDPOINTS", address);
        run_with_input(&mut command, b"y\nn\n")
    });
    assert_eq!(declined.code, 11, "{declined:?}");
    let (old, new) =
        declined.text().split_once("the cluster has changed; this is the updated plan").expect("a new plan");
    assert!([old, new].iter().all(|text| text.contains("Drain n2? [y/N]")), "{declined:?}");
    assert_eq!(first.ok(&home, &["op", "list", "-o", "name"]).text().lines().count(), 2, "no operation was started");
}
