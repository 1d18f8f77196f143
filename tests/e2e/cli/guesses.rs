//! Command lines that users of redis-cli and kubectl try first. Each must work, or name the right command.

use super::exec::words;
use dcache_harness::{Home, Node, wait_until};

#[test]
fn guesses_work_or_get_a_useful_hint() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    for (line, code, text) in [
        ("user create vic on -config --role view", 0, "role view"),
        ("user set vic off --dry-run", 0, "would change"),
        ("config set maxmemory 1gb", 3, "--memory-max"),
        ("config set timeout 5", 0, "revision"),
        ("config rollback", 0, "5 -> 0"),
        ("config rollback", 0, "to go further back"),
        ("namespace set x --ttl 10m", 2, "--default-ttl"),
        ("namespace set default --eviction volatile-lfu", 0, "expiring"),
        ("namespace set x --grace 10m", 2, "use --stale-while-revalidate"),
        ("cluster init --local 3 --copies 1", 2, "use --replicas"),
        ("rebalance apply --moves-at-once 1", 2, "use --max-concurrent-moves"),
        ("nodes --columns COPIES", 2, "no column named"),
        ("monitor", 2, "dcache trace"),
        ("hgetall h", 2, "dcache exec hgetall"),
        ("keys user:*", 2, "dcache scan"),
        ("set k v EX 10", 2, "--ttl 10s"),
        ("set k", 2, "set KEY -"),
        ("set k v --nx -o json", 0, "\"set\":true"),
        ("keys sample", 0, " 0%"),
        ("-h localhost -p 6379 get k", 2, "--endpoint"),
        ("describe node n1", 0, "gateway"),
        ("nodes --columns replicas", 0, "REPLICAS"),
        ("whoami", 0, "admin"),
        ("help acl", 0, "dcache user"),
        ("help options", 0, "--no-headers"),
        ("man node log-level", 0, "node log\\-level"),
        ("node start --port 7000 --check -o json", 0, "\"valid\":true"),
    ] {
        let outcome = node.run(&home, &words(line));
        assert!(
            outcome.code == code && (outcome.stderr.clone() + outcome.text()).contains(text),
            "{line}: {outcome:?}"
        );
    }
}

#[test]
fn wrong_ports_are_identified() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let outcome = home.run(&["--endpoint", &node.gateway, "get", "k"]);
    assert!(outcome.code == 4 && outcome.stderr.contains("control API is on port 7401"), "{outcome:?}");
    let joining = Node::start(&home, "n2", &["--join", &node.control, "--join", &node.gateway]);
    for text in [format!("{} is an HTTP port", node.control), format!("{} is a Redis port", node.gateway)] {
        wait_until(&text, || joining.log().contains(&text).then_some(()));
    }
}

#[test]
fn first_screen_is_short_and_help_lists_everything() {
    let home = Home::new();
    let first = home.ok::<&str>(&[]);
    assert!(first.text().lines().count() < 24 && first.text().contains("dcache help"), "{first:?}");

    for flag in ["-h", "--help"] {
        assert_eq!(home.ok(&[flag]).text().trim_end(), first.text().trim_end());
    }

    let all = home.ok(&["help"]);
    assert!(all.text().contains("snapshot") && all.text().contains("exit-codes"), "{all:?}");
}
