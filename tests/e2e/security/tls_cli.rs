//! The CLI against nodes that require TLS: its commands, and its errors when one side does not trust the other.

use dcache_harness::resp::RespClient;
use dcache_harness::tls::{About, Authority, Pair};
use dcache_harness::{Home, Node, Outcome, run};

/// Starts a node that requires TLS, with a certificate for `hosts`.
fn start(home: &Home, authority: &Authority, hosts: &[&str], args: &[&str]) -> Node {
    let flags = authority.sign(home, "node", hosts, About::default()).flags();
    let flags: Vec<&str> = flags.iter().map(String::as_str).chain(["--tls-mode", "required"]).collect();
    Node::start(home, "n1", &[&flags, args].concat())
}

/// Runs the CLI with `DCACHE_CACERT` set to the CA's certificate.
fn trusting(home: &Home, node: &Node, authority: &Authority, args: &[&str]) -> Outcome {
    run(node.dcache(home).env("DCACHE_CACERT", &authority.file).args(args))
}

#[test]
fn commands_work_over_tls() {
    let home = Home::new();
    let authority = Authority::new(&home, "ca");
    let node = start(&home, &authority, &[home.host()], &[]);
    let ok = |args: &[&str]| {
        let outcome = trusting(&home, &node, &authority, args);
        assert_eq!(outcome.code, 0, "{args:?}: {outcome:?}");
        outcome
    };
    ok(&["set", "greeting", "hello"]);
    assert_eq!(ok(&["get", "greeting"]).text(), "hello");
    assert!(ok(&["scan"]).text().contains("greeting"));
    assert_eq!(ok(&["cluster", "status", "-o", "json"]).json()["nodes"][0]["name"], "n1");
    assert!(ok(&["stats", "--prometheus", "--node", "n1"]).text().contains("dcache_items 1"));
    ok(&["top", "--once"]);
    assert_eq!(ok(&["exec", "GET", "greeting"]).text(), "hello\n");
    assert!(ok(&["cert", "list", "-o", "json"]).json()["items"][0]["serverCertificate"]["expiresUnixMs"].is_u64());
    assert!(ok(&["node", "show", "n1"]).text().contains("client TLS"));
    ok(&["namespace", "set", "users", "--prefix", "user:"]);

    // A context stores the CA, so later commands need no flag or variable.
    let endpoint = format!("https://{}", node.control);
    home.ok(&["context", "add", "prod", &endpoint, "--cacert", authority.file.to_str().unwrap()]);
    assert_eq!(home.ok(&["get", "greeting"]).text(), "hello");
    assert_eq!(home.ok(&["context", "test", "prod", "-o", "json"]).json()["items"][0]["node"], "n1");
}

#[test]
fn check_warns_if_the_certificate_lacks_the_announced_name() {
    let home = Home::new();
    let flags = Authority::new(&home, "ca").sign(&home, "node", &["cache1"], About::default()).flags();
    for (host, warns) in [("cache1", false), ("cache2", true)] {
        let outcome = run(home.dcache().args(["node", "start", "--check", "--announce", host]).args(&flags));
        assert_eq!((outcome.code, outcome.text().contains("is not valid for")), (0, warns), "{outcome:?}");
    }
}

#[test]
fn untrusted_node_error_has_cause_and_hint() {
    let home = Home::new();
    let (authority, outsider) = (Authority::new(&home, "ca"), Authority::new(&home, "other-ca"));
    let node = start(&home, &authority, &["cache-a1.internal"], &[]);
    let cases: [(&Authority, &str, &str); 2] = [
        (&outsider, "was not signed by a trusted CA", "--cacert"),
        (&authority, "certificate is valid only for cache-a1.internal", "--announce NAME"),
    ];
    for (trusted, why, hint) in cases {
        for verb in [&["cluster", "status"][..], &["namespace", "delete", "x", "--yes"]] {
            let outcome = trusting(&home, &node, trusted, verb);
            assert_eq!(outcome.code, 4, "{outcome:?}");
            assert!(outcome.stderr.contains(why) && outcome.stderr.contains(hint), "{outcome:?}");
        }
    }
    let plain = node.run(&home, &["cluster", "status"]);
    assert_eq!(plain.code, 2, "{plain:?}");
    assert!(plain.stderr.contains("this port requires TLS") && plain.stderr.contains("https://"), "{plain:?}");

    let other = Node::start(&home, "n2", &[]);
    let not_tls = trusting(&home, &other, &authority, &["cluster", "status"]);
    assert!(not_tls.code == 4 && not_tls.stderr.contains("does not use TLS"), "{not_tls:?}");
    let missing = run(other.dcache(&home).args(["cluster", "status", "--cacert", "nowhere.crt"]));
    assert!(missing.code == 2 && missing.stderr.contains("nowhere.crt"), "{missing:?}");
}

#[test]
fn cli_presents_a_client_certificate() {
    let home = Home::new();
    let authority = Authority::new(&home, "ca");
    let ca = authority.file.display().to_string();
    let node = start(&home, &authority, &[home.host()], &["--tls-ca", &ca, "--tls-client-certificates", "required"]);
    let refused = trusting(&home, &node, &authority, &["cluster", "status"]);
    assert!(refused.code == 4 && refused.stderr.contains("--cert FILE --cert-key FILE"), "{refused:?}");
    let Pair { cert, key } = authority.sign(&home, "ana", &["ana"], About { common_name: "ana", ..About::default() });
    let identity = ["--cert", cert.to_str().unwrap(), "--cert-key", key.to_str().unwrap()];
    for verb in [&["set", "a", "1"][..], &["get", "a"], &["cluster", "status"]] {
        let outcome = trusting(&home, &node, &authority, &[verb, &identity].concat());
        assert_eq!(outcome.code, 0, "{outcome:?}");
    }

    // Once a login is required, the certificate authenticates its user on the control API port too.
    let as_ana = |verb: &[&str]| trusting(&home, &node, &authority, &[&identity, verb].concat());
    assert_eq!(as_ana(&["user", "set", "ana", "--role", "view", "on", "~*", "+@all"]).code, 0);
    let mut client =
        RespClient::connect_tls(&node.gateway, &authority.client(Some(&Pair { cert: cert.clone(), key: key.clone() })));
    assert_eq!(client.request(&["ACL", "SETUSER", "default", "resetpass", ">a password"]), "+OK\r\n");
    assert_eq!(as_ana(&["get", "a"]).text(), "1");
    assert_eq!(as_ana(&["namespace", "set", "x", "--prefix", "x:"]).code, 6);
}
