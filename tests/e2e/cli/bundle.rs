//! `dcache bundle create`: the support bundle has diagnostics from every node and no keys, values or passwords.

use dcache_harness::history::cluster;
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;

/// Returns the archive's file contents by path, without the top-level directory.
fn files_of(path: &Path) -> BTreeMap<String, String> {
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(std::fs::File::open(path).unwrap()));
    let content = |entry: std::io::Result<tar::Entry<'_, _>>| {
        let mut entry = entry.unwrap();
        let name = entry.path().unwrap().components().skip(1).collect::<std::path::PathBuf>();
        let mut text = String::new();
        Read::read_to_string(&mut entry, &mut text).unwrap();
        (name.to_string_lossy().into_owned(), text)
    };
    archive.entries().unwrap().map(content).collect()
}

#[test]
fn bundle_covers_every_node_without_leaking_secrets() {
    let home = Home::new();
    let nodes = cluster(&home);
    for node in &nodes {
        wait_until("the node logs that it is ready", || node.log().contains("node ready in").then_some(()));
    }

    nodes[0].ok(&home, &["node", "log-level", "trace"]);
    let secrets = ["planted-key", "planted-value", "planted-password"];
    let mut client = RespClient::connect(&nodes[0].gateway);
    assert_eq!(client.request(&["CONFIG", "SET", "slowlog-log-slower-than", "0"]), "+OK\r\n");
    assert_eq!(client.request(&["SET", secrets[0], secrets[1]]), "+OK\r\n");
    assert!(client.request(&["INCR", secrets[0]]).starts_with("-ERR"));
    assert_eq!(client.request(&["ACL", "SETUSER", "ana", "on", &format!(">{}", secrets[2]), "~*", "+@all"]), "+OK\r\n");
    assert!(client.request(&["AUTH", "ana", "planted-password-typed-wrong"]).starts_with("-WRONGPASS"));

    let path = home.path().join("bundle.tar.gz");
    let out = path.to_string_lossy();
    let output = nodes[1].ok(&home, &["bundle", "create", "--out", &out]);
    assert!(output.stderr.contains("no keys, values or passwords"), "{output:?}");
    let files = files_of(&path);
    for name in ["about", "cluster", "doctor", "events", "namespaces", "operations", "partitions"] {
        serde_json::from_str::<serde_json::Value>(&files[&format!("{name}.json")]).unwrap();
    }
    for node in &nodes {
        assert!(files[&format!("nodes/{}/log.json", node.name)].contains("node ready in"));
        assert!(files[&format!("nodes/{}/metrics.prom", node.name)].contains("dcache_"));
    }
    for (name, text) in &files {
        assert!(!text.contains("planted"), "{name}");
    }

    let again = nodes[1].run(&home, &["bundle", "create", "--out", &out]);
    assert!(again.code != 0 && again.stderr.contains("exists"), "no file is overwritten: {again:?}");

    send("KILL", nodes[2].process.id());
    let path = home.path().join("without.tar.gz");
    let output = wait_until("the dead node is reported", || {
        let _ = std::fs::remove_file(&path);
        let output = nodes[0].run(&home, &["bundle", "create", "--out", &path.to_string_lossy()]);
        output.stderr.contains("skipped n3").then_some(output)
    });
    assert_ne!(output.code, 0);
    assert!(files_of(&path)["about.json"].contains("n3: the node is not responding"));
}
