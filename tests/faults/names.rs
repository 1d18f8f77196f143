//! Nodes that address each other by host name, with slow DNS and with one name for all nodes, as in a Kubernetes
//! headless service.

use crate::lab::Lab;
use dcache_harness::history::{formed, time_to_write, wait_until_healthy};
use dcache_harness::*;

/// A `getaddrinfo` shim that makes each lookup take longer than a node's connect timeout.
const SLOW_RESOLVER: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <unistd.h>
int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    usleep(700000);
    return ((typeof(&getaddrinfo))dlsym(RTLD_NEXT, "getaddrinfo"))(name, service, hints, found);
}
"#;

const HOSTS: &str = "127.0.7.1 n1.test\n127.0.7.2 n2.test\n127.0.7.3 n3.test\n127.0.7.1 all.test\n127.0.7.2 all.test\n127.0.7.3 all.test\n";

#[test]
fn node_joins_by_shared_name_despite_slow_dns() {
    let lab = Lab::new(0);
    let home = &lab.home;
    let resolver = home.path().join("slow.so");
    let mut compile = home.program("cc");
    compile.args(["-shared", "-fPIC", "-o"]).arg(&resolver).arg(home.file("slow.c", SLOW_RESOLVER));
    assert!(compile.status().unwrap().success());
    assert!(home.program("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
    let (hosts, all_addresses) = (home.file("hosts", HOSTS), home.file("host.conf", "multi on\n"));
    let start = |number: usize, args: &[&str]| {
        let mut command = home.program("unshare");
        command.args(["--mount", "sh", "-c", r#"mount --bind "$0" /etc/hosts && exec "$@""#]).arg(&hosts);
        command.arg(dcache_harness::binary()).env("LD_PRELOAD", &resolver).env("RESOLV_HOST_CONF", &all_addresses);
        let addresses = [16379, 17400, 17401, 17402].map(|port| format!("127.0.7.{number}:{port}"));
        let name = format!("n{number}");
        let announced = format!("{name}.test");
        let args = [&["--insecure", "--announce", &announced], args].concat();
        let mut node = Node::start_at(home, &name, command, addresses.each_ref().map(String::as_str), &args);
        // The test process cannot resolve the names, so it uses the IP addresses.
        [node.gateway, node.cluster, node.control, node.peers] = addresses;
        node
    };
    let members = formed(home, vec![start(2, &[]), start(3, &[])], 1);
    let newcomer = start(1, &["--join", "all.test:17402"]);
    wait_until("it has joined", || (status(home, &members[0])["nodes"].as_array().unwrap().len() == 3).then_some(()));
    wait_until_healthy(home, &newcomer);
    for name in ["n2", "n3"] {
        time_to_write(&newcomer.gateway, &key_of(&status(home, &newcomer), name, "s:"));
    }
}
