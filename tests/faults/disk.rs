//! Full disks. A node with a full disk stops voting but keeps serving its data.

use crate::lab::{Lab, Path};
use dcache_harness::history::*;
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::Stdio;

const SIZE: &str = "4m";

/// A small tmpfs in a private mount namespace. A helper process keeps the namespace alive, so the file system outlives
/// the node and is invisible to other processes.
pub struct Disk {
    keeper: Process,
    pub dir: PathBuf,
}

impl Disk {
    pub fn new(lab: &Lab, name: &str) -> Disk {
        Disk::of_size(lab, name, SIZE)
    }

    fn of_size(lab: &Lab, name: &str, size: &str) -> Disk {
        let dir = lab.home.path().join(format!("disk-{name}"));
        std::fs::create_dir(&dir).unwrap();
        let mut command = lab.home.program("unshare");
        let script = format!("mount -t tmpfs -o size={size} none {} && echo ready && exec cat", dir.display());
        command.args(["--mount", "sh", "-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut keeper = Process(command.spawn().unwrap());
        let mut line = String::new();
        BufReader::new(keeper.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "ready\n");
        Disk { keeper, dir }
    }

    /// Returns a command prefix that runs a command in this disk's mount namespace.
    pub fn command_prefix(&self) -> Vec<String> {
        ["nsenter", "--mount", "--target", &self.keeper.id().to_string()].map(String::from).into()
    }

    fn start(&self, lab: &Lab, place: usize) -> Node {
        let args = self.command_prefix();
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        lab.start_with(place, Path::Direct, &args, &["--data-dir", &self.dir.to_string_lossy()])
    }

    /// Returns the path at which this process can access the file `name` on the disk.
    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{}/{name}", self.keeper.id(), self.dir.display()))
    }

    pub fn fill(&self) {
        let mut file = std::fs::File::create(self.path("fill")).unwrap();
        while file.write_all(&[1; 4096]).is_ok() {}
    }

    pub fn free(&self) {
        std::fs::remove_file(self.path("fill")).unwrap();
    }
}

/// Returns the entry for the node `name` in the cluster status that `from` reports.
fn seen(lab: &Lab, from: &Node, name: &str) -> serde_json::Value {
    let status = status(&lab.home, from);
    status["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name).unwrap().clone()
}

#[test]
fn full_disk_removes_the_vote_but_keeps_data() {
    let lab = Lab::new(4);
    let disks: Vec<Disk> = (1..=4).map(|number| Disk::new(&lab, &format!("n{number}"))).collect();
    let started = disks.iter().enumerate().map(|(place, disk)| disk.start(&lab, place)).collect();
    let mut nodes = formed(&lab.home, started, 1);
    survive_rounds("disk full", &lab.home, &mut nodes, |round, nodes| {
        let status = status(&lab.home, &nodes[0]);
        // Pick a follower in even rounds and the leader in odd rounds.
        let is_next = |node: &&serde_json::Value| node["voter"] == true && node["leader"] == (round % 2 == 1);
        let name = status["nodes"].as_array().unwrap().iter().find(is_next).unwrap()["name"].clone();
        let victim = nodes.iter().position(|node| name == node.name.as_str()).unwrap();
        let (name, witness) = (nodes[victim].name.clone(), (victim + 1) % 4);
        let key = key_of(&status, &name, "s:probe:");
        disks[victim].fill();
        // The file's last page may still have space for a few changes.
        let change = |through: &Node, value: String| {
            let args = ["namespace", "set", "changing", "--prefix", "changing:", "--default-ttl", &value];
            through.run(&lab.home, &args).code == 0
        };
        let mut changes = 10;
        let why = wait_until("its metadata log is reported as stopped", || {
            changes += 1;
            change(&nodes[witness], format!("{changes}s"));
            seen(&lab, &nodes[witness], &name)["report"]["logStopped"].as_str().map(String::from)
        });
        assert!(why.contains("No space left"), "{why}");
        let expected = "the metadata log stopped; this node keeps serving";
        wait_until("the node logs the failure", || nodes[victim].log().contains(expected).then_some(()));
        let text = nodes[witness].run(&lab.home, &["cluster", "status"]).text().to_string();
        assert!(text.contains("META-03") && text.contains("will vote again once"), "{text}");
        wait_until("another node replaces it as a voter", || {
            let votes = |name: &str| seen(&lab, &nodes[witness], name)["voter"] == true;
            (!votes(&name) && ["n1", "n2", "n3", "n4"].iter().filter(|name| votes(name)).count() == 3).then_some(())
        });
        // The node still serves requests, applies committed changes and forwards its own proposals.
        time_to_write(&nodes[witness].gateway, &key);
        wait_until("a change through it", || change(&nodes[victim], "9h".into()).then_some(()));
        let list =
            |node: &Node| node.ok(&lab.home, &["namespace", "show", "changing", "-o", "json"]).json()["spec"].clone();
        wait_until("it has applied the committed change", || {
            (list(&nodes[victim]) == list(&nodes[witness])).then_some(())
        });
        wait_until("it serves", || (seen(&lab, &nodes[witness], &name)["state"] == "up").then_some(()));
        nodes[witness].ok(&lab.home, &["cluster", "failover", &name]);
        disks[victim].free();
        send("KILL", nodes[victim].process.id());
        nodes[victim].process.wait();
        nodes[victim] = disks[victim].start(&lab, victim);
    });
    let status = status(&lab.home, &nodes[0]);
    assert_eq!(status["findings"], serde_json::json!([]), "{status}");
}

#[test]
fn quorum_recovers_when_full_disks_are_freed() {
    let lab = Lab::new(3);
    let disks: Vec<Disk> = (1..=3).map(|number| Disk::new(&lab, &format!("n{number}"))).collect();
    let started = disks.iter().enumerate().map(|(place, disk)| disk.start(&lab, place)).collect();
    let nodes = formed(&lab.home, started, 1);
    disks[..2].iter().for_each(Disk::fill);
    let mut changes = 0;
    let mut change = || {
        changes += 1;
        let value = format!("{changes}s");
        let args = ["namespace", "set", "changing", "--prefix", "changing:", "--default-ttl", &value];
        nodes[2].run(&lab.home, &args).code == 0
    };
    wait_until("no change can be committed", || (!change()).then_some(()));
    disks[..2].iter().for_each(Disk::free);
    wait_until("changes are committed again without a restart", || change().then_some(()));
    nodes.iter().for_each(|node| wait_until_healthy(&lab.home, node));
}

#[test]
fn full_disk_leaves_audit_gap_without_blocking() {
    let lab = Lab::new(1);
    let disk = Disk::new(&lab, "n1");
    let node = disk.start(&lab, 0);
    let mut client = RespClient::connect(&node.gateway);
    disk.fill();
    // The file's last page may still have space for a few lines.
    wait_until("the audit log cannot be written", || {
        assert_eq!(client.request(&["FLUSHALL"]), "+OK\r\n");
        node.log().contains("cannot write the audit log").then_some(())
    });
    disk.free();
    let text = wait_until("the audit log records the gap", || {
        assert_eq!(client.request(&["FLUSHALL"]), "+OK\r\n");
        let text = std::fs::read_to_string(disk.path("audit.log")).unwrap();
        text.contains("\"event\":\"gap\"").then_some(text)
    });
    let (whole, _) = text.rsplit_once('\n').unwrap();
    let lines: Vec<serde_json::Value> = whole.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let gap = lines.iter().find(|line| line["event"] == "gap").unwrap();
    assert!(gap["count"].as_u64().is_some_and(|count| count > 0), "{gap}");
}

#[test]
fn snapshot_waits_for_space_without_affecting_clients() {
    let lab = Lab::new(1);
    let disk = Disk::of_size(&lab, "snapshots", "16m");
    let args = disk.command_prefix();
    let node = lab.start_with(0, Path::Direct, &args.iter().map(String::as_str).collect::<Vec<_>>(), &[]);
    let (mut client, value) = (RespClient::connect(&node.gateway), "v".repeat(30_000));
    (0..60).for_each(|n| assert_eq!(client.request(&["SET", &format!("k{n}"), &value]), "+OK\r\n"));
    let operation = || node.ok(&lab.home, &["op", "list", "-o", "json"]).json()["items"][0].clone();
    node.ok(&lab.home, &["snapshot", "create", "--to", &disk.dir.to_string_lossy(), "--rate", "1MiB/s", "--no-wait"]);
    disk.fill();
    let why = wait_until("the snapshot is held", || operation()["held"].as_str().map(String::from));
    assert!(why.contains("free") || why.contains("No space"), "{why}");
    assert_eq!(client.request(&["STRLEN", "k7"]), ":30000\r\n");
    node.ok(&lab.home, &["namespace", "set", "later", "--prefix", "later:"]);
    disk.free();
    let dir = wait_until("the snapshot finishes", || {
        let operation = operation();
        (operation["state"] == "done").then(|| PathBuf::from(operation["snapshot"].as_str().unwrap()))
    });
    let dir = disk.path(&dir.file_name().unwrap().to_string_lossy());
    lab.home.ok(&["snapshot", "verify", &dir.to_string_lossy(), "--deep"]);
}

#[test]
fn full_disk_fails_the_stop_but_keeps_files() {
    let lab = Lab::new(1);
    let disk = Disk::new(&lab, "n1");
    let stop = |mut node: Node| {
        send("TERM", node.process.id());
        node.process.wait()
    };
    let swap = |node: &Node, value| {
        node.wait_until_ready();
        RespClient::connect(&node.gateway).request(&["GETSET", "key", value])
    };

    let node = disk.start(&lab, 0);
    node.ok(&lab.home, &["namespace", "set", "default", "--persist", "1s"]);
    swap(&node, "old");
    assert_eq!(stop(node), 0);

    let node = disk.start(&lab, 0);
    node.wait_until_ready();
    disk.fill();
    swap(&node, "new");
    wait_until("a save fails", || node.log().contains("not enough disk space").then_some(()));
    assert_eq!(stop(node), 1);

    disk.free();
    assert_eq!(swap(&disk.start(&lab, 0), "last"), "$3\r\nold\r\n");
}

#[test]
fn nearly_full_disk_replaces_files_one_by_one() {
    let lab = Lab::new(1);
    let disk = Disk::of_size(&lab, "n1", "24m");
    let keys = || (0..64).map(|number| format!("key:{number}"));

    // Each later save has room for about a third of the keys beside the earlier one. That is too little for an interval's
    // save, which replaces all files at once, so only the shutdown succeeds.
    for (letter, persist, code) in [("a", "stop", 0), ("b", "stop", 0), ("c", "1h", 9)] {
        let mut node = disk.start(&lab, 0);
        node.wait_until_ready();
        let outcome = node.run(&lab.home, &["namespace", "set", "default", "--persist", persist]);
        assert_eq!(outcome.code, code, "{outcome:?}");

        let mut client = RespClient::connect(&node.gateway);
        for key in keys() {
            assert_eq!(client.request(&["SET", &key, &letter.repeat(256 << 10)]), "+OK\r\n");
        }

        send("TERM", node.process.id());
        assert_eq!(node.process.wait(), 0, "{}", node.log());
    }

    let node = disk.start(&lab, 0);
    node.wait_until_ready();
    let mut client = RespClient::connect(&node.gateway);
    assert!(keys().all(|key| client.request(&["GETRANGE", &key, "0", "0"]) == "$1\r\nc\r\n"));
}

#[test]
fn full_disk_refuses_only_logged_writes() {
    let lab = Lab::new(1);
    let disk = Disk::of_size(&lab, "n1", "16m");
    let node = disk.start(&lab, 0);
    node.ok(&lab.home, &["namespace", "set", "jobs", "--prefix", "job:", "--persist", "log"]);

    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(client.request(&["WAITAOF", "1", "0", "0"]), "*2\r\n:1\r\n:0\r\n");
    let value = "v".repeat(8192);

    disk.fill();
    wait_until("writes are refused", || {
        client.request(&["SET", "job:1", &value]).starts_with("-MISCONF").then_some(())
    });
    assert_eq!(client.request(&["SET", "page:1", &value]), "+OK\r\n");
    wait_until("it is reported", || {
        node.run(&lab.home, &["cluster", "status"]).text().contains("DISK-04").then_some(())
    });

    disk.free();
    wait_until("writes resume", || (client.request(&["SET", "job:1", &value]) == "+OK\r\n").then_some(()));
}
