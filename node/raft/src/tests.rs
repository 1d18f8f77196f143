//! Tests of the metadata log: openraft's storage test suite, and multi-node clusters over an in-process transport.

use super::*;
use dcache_base::disk::{Disk, FileWriter, LocalDisk, ReadableFile, WritableFile};
use dcache_cluster::placement::{Assignment, Candidate, place};
use dcache_protocol::control::ClusterSpec;
use dcache_protocol::{Addresses, Incarnation, Match, NamespaceSpec, NodeRecord};
use openraft::testing::log::{StoreBuilder, Suite};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tempfile::TempDir;

struct Fresh;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Fresh {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), openraft::StorageError<TypeConfig>> {
        let dir = temporary();
        let store = LogStore::open(files(dir.path())).expect("opens");
        let state = StateMachine::open(files(dir.path())).expect("opens");
        Ok((dir, store, state))
    }
}

#[test]
fn store_passes_openraft_test_suite() {
    run(async { Suite::test_all(Fresh).await.expect("conforms") });
}

/// The timeout for every wait. It is generous because the machine may be busy.
const DEADLINE: Duration = Duration::from_secs(30);

fn temporary() -> TempDir {
    tempfile::tempdir().expect("temporary directory")
}

fn run(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime").block_on(test);
}

async fn in_time<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, what).await.expect("finishes before the deadline")
}

/// An in-process network that delivers messages between nodes that are running and not partitioned.
#[derive(Default)]
struct TestNetwork {
    running: Mutex<BTreeMap<NodeId, MetadataLog>>,
    cut: Mutex<BTreeSet<NodeId>>,
    /// Stalled nodes. Messages to and from them time out.
    stalled: Mutex<BTreeSet<NodeId>>,
    /// Address takeovers: messages for the key node are delivered to the value node.
    moved: Mutex<BTreeMap<NodeId, NodeId>>,
    /// The delay per appended entry for each slow node.
    slow: Mutex<BTreeMap<NodeId, Duration>>,
    /// The delay of every message.
    latency: Mutex<Duration>,
}

struct TestTransport {
    from: NodeId,
    network: Arc<TestNetwork>,
}

impl Transport for TestTransport {
    fn call(
        &self,
        to: NodeId,
        rpc: Vec<u8>,
        deadline: Duration,
    ) -> Pin<Box<dyn Future<Output = Result<Vec<u8>, TransportError>> + Send>> {
        let (from, network) = (self.from, self.network.clone());
        Box::pin(async move {
            let unreachable = || TransportError { why: "unreachable".into() };
            assert!(std::str::from_utf8(&rpc).is_ok(), "messages must be UTF-8");
            let to = network.moved.lock().get(&to).copied().unwrap_or(to);
            let is_cut = [from, to].iter().any(|node| network.cut.lock().contains(node));
            if [from, to].iter().any(|node| network.stalled.lock().contains(node)) {
                tokio::time::sleep(deadline).await;
                return Err(unreachable());
            }
            let latency = *network.latency.lock();
            if !latency.is_zero() {
                tokio::time::sleep(latency).await;
            }
            let slow = network.slow.lock().get(&to).copied();
            if let Some(each) = slow {
                let head: serde_json::Value = serde_json::from_slice(&rpc).expect("JSON");
                let entries = head["message"]["append"]["entries"].as_array().map_or(0, Vec::len);
                tokio::time::timeout(deadline, tokio::time::sleep(each * entries as u32))
                    .await
                    .map_err(|_| unreachable())?;
            }
            let log = network.running.lock().get(&to).cloned().filter(|_| !is_cut).ok_or_else(unreachable)?;
            tokio::time::timeout(deadline, log.handle(&rpc)).await.map_err(|_| unreachable())
        })
    }
}

fn files(dir: &Path) -> LogDirectory {
    LogDirectory::open(dir).expect("opens")
}

/// A disk that can simulate being full. While it is full, an append writes half its data and fails.
#[derive(Debug)]
struct Full(Arc<AtomicBool>);

#[derive(Debug)]
struct FullFile {
    file: FileWriter,
    is_full: Arc<AtomicBool>,
}

impl Full {
    fn wrap(&self, file: FileWriter) -> FileWriter {
        FileWriter(Arc::new(FullFile { file, is_full: self.0.clone() }))
    }
}

impl Disk for Full {
    fn create(&self, path: &Path) -> io::Result<FileWriter> {
        Ok(self.wrap(LocalDisk.create(path)?))
    }

    fn reopen(&self, path: &Path, length: u64) -> io::Result<FileWriter> {
        Ok(self.wrap(LocalDisk.reopen(path, length)?))
    }

    fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        LocalDisk.overwrite(path, bytes)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn ReadableFile>> {
        LocalDisk.open(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        LocalDisk.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        LocalDisk.create_dir_all(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        LocalDisk.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        LocalDisk.remove_file(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        LocalDisk.remove_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        LocalDisk.sync_dir(dir)
    }

    fn sync_file(&self, path: &Path) -> io::Result<()> {
        LocalDisk.sync_file(path)
    }

    fn space(&self, dir: &Path) -> Option<(u64, u64)> {
        LocalDisk.space(dir)
    }
}

impl WritableFile for FullFile {
    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        if !self.is_full.load(Relaxed) {
            return self.file.0.append(bytes);
        }

        self.file.0.append(&bytes[..bytes.len() / 2])?;
        Err(io::ErrorKind::StorageFull.into())
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}

/// A test cluster in which each node has its own directory.
struct Nodes {
    dirs: BTreeMap<NodeId, TempDir>,
    network: Arc<TestNetwork>,
    /// Each node's flag for simulating a full disk.
    full: BTreeMap<NodeId, Arc<AtomicBool>>,
    failure_timeout: FailureTimeout,
}

impl Nodes {
    /// Starts nodes 1 to `count` as voters.
    async fn voting(count: u64) -> Nodes {
        Nodes::voting_with(count, FailureTimeout::DEFAULT).await
    }

    async fn voting_with(count: u64, failure_timeout: FailureTimeout) -> Nodes {
        let mut nodes =
            Nodes { dirs: BTreeMap::new(), network: Arc::default(), full: BTreeMap::new(), failure_timeout };
        for id in 1..=count {
            nodes.add(id).await;
        }
        let voters: Vec<NodeId> = nodes.dirs.keys().copied().collect();
        nodes.log(1).initialize(&voters).await.expect("initialises");
        nodes
    }

    async fn add(&mut self, id: u64) {
        self.dirs.insert(NodeId(id), temporary());
        self.full.insert(NodeId(id), Arc::default());
        self.start(id).await;
    }

    async fn start(&self, id: u64) {
        let log = self.open(id).await.expect("opens");
        self.network.running.lock().insert(NodeId(id), log);
    }

    async fn open(&self, id: u64) -> Result<MetadataLog, OpenError> {
        let transport = Arc::new(TestTransport { from: NodeId(id), network: self.network.clone() });
        let disk = Arc::new(Full(self.full[&NodeId(id)].clone()));
        let dir = LogDirectory::open_on(disk, self.dir(id)).expect("opens");
        MetadataLog::open(LogOptions {
            id: NodeId(id),
            dir,
            transport,
            unix_ms: || 0,
            had_write_failure: true,
            failure_timeout: self.failure_timeout,
        })
        .await
    }

    async fn stop(&self, id: u64) {
        let log = self.network.running.lock().remove(&NodeId(id)).expect("node is running");
        log.shutdown().await;
    }

    fn dir(&self, id: u64) -> &Path {
        self.dirs[&NodeId(id)].path()
    }

    fn log(&self, id: u64) -> MetadataLog {
        self.network.running.lock()[&NodeId(id)].clone()
    }

    /// Waits for a leader with a quorum and returns its ID.
    async fn leader(&self) -> u64 {
        let find = async {
            loop {
                let leads = |(id, log): (&NodeId, &MetadataLog)| log.leads_with_quorum().then_some(id.0);
                if let Some(id) = self.network.running.lock().iter().find_map(leads) {
                    return id;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        in_time(find).await
    }

    /// Proposes `command` on the current leader, retrying until there is a result.
    async fn propose(&self, command: Command) -> Result<Epoch, ChangeRefused> {
        let commit = async {
            loop {
                let leader = self.leader().await;
                if let Ok(result) = self.log(leader).propose(command.clone(), Duration::from_secs(2)).await {
                    return result;
                }
            }
        };
        in_time(commit).await
    }

    async fn sees(&self, id: u64, namespace: &str) {
        let mut committed = self.log(id).committed();
        in_time(committed.wait_for(|metadata| metadata.namespaces.contains_key(namespace)))
            .await
            .expect("node is running");
    }

    async fn knows(&self, id: u64, is_so: impl FnMut(&Leadership) -> bool) -> Leadership {
        in_time(self.log(id).leadership().wait_for(is_so)).await.expect("node is running").clone()
    }
}

fn set(name: &str) -> Command {
    let matches = Some(Match::Prefix(name.into()));
    let spec = NamespaceSpec { name: name.into(), matches, ..NamespaceSpec::default_namespace() };
    Command::SetNamespace { spec: Box::new(spec) }
}

fn others(leader: u64) -> [u64; 2] {
    match leader {
        1 => [2, 3],
        2 => [1, 3],
        _ => [1, 2],
    }
}

#[test]
fn three_nodes_commit_and_survive_leader_failure() {
    run(async {
        let nodes = Nodes::voting(3).await;
        nodes.log(1).initialize(&[NodeId(1), NodeId(2), NodeId(3)]).await.expect("initialising again is a no-op");
        assert_eq!(nodes.propose(set("a")).await, Ok(Epoch(1)));
        assert_eq!(nodes.propose(set("a")).await, Err(ChangeRefused::NoChange));
        for id in 1..=3 {
            nodes.sees(id, "a").await;
        }
        let first = nodes.leader().await;
        nodes.stop(first).await;
        nodes.propose(set("b")).await.expect("two of three form a quorum");
        assert_ne!(nodes.leader().await, first);

        nodes.start(first).await;
        nodes.sees(first, "b").await;
        let known = nodes.knows(first, |known| known.leader.is_some()).await;
        assert_eq!(known.voters, BTreeSet::from([1, 2, 3].map(NodeId)));
        assert!(known.has_quorum());
    });
}

#[test]
fn log_stops_on_full_disk_and_resumes_after_restart() {
    for is_leader in [false, true] {
        run(async {
            let nodes = Nodes::voting(3).await;
            nodes.propose(set("a")).await.expect("commits");
            let leader = nodes.leader().await;
            let victim = if is_leader { leader } else { others(leader)[0] };
            nodes.sees(victim, "a").await;
            nodes.full[&NodeId(victim)].store(true, Relaxed);
            nodes.propose(set("b")).await.expect("two of three form a quorum");
            let mut known = nodes.log(victim).leadership();
            let stopped =
                in_time(known.wait_for(|known| known.stopped.is_some())).await.expect("the stop is reported").clone();
            assert!(stopped.stopped.is_some_and(|why| why.contains("no storage space")) && stopped.leader.is_none());
            assert_eq!(stopped.voters.len(), 3, "the voters are still known");
            let silent = async {
                loop {
                    let members = nodes.log(nodes.leader().await).members();
                    match members.map(|members| members.silent) {
                        Some(silent) if silent == [NodeId(victim)].into() => return,
                        _ => tokio::time::sleep(Duration::from_millis(10)).await,
                    }
                }
            };
            in_time(silent).await;

            nodes.stop(victim).await;
            nodes.full[&NodeId(victim)].store(false, Relaxed);
            nodes.start(victim).await;
            nodes.sees(victim, "b").await;
            nodes.stop(others(victim)[0]).await;
            nodes.propose(set("c")).await.expect("the restarted node votes again");
        });
    }
}

#[test]
fn sole_survivor_recovers_and_returning_nodes_follow() {
    run(async {
        let mut nodes = Nodes::voting(3).await;
        nodes.add(4).await;
        nodes.propose(set("a")).await.expect("commits");
        nodes.log(nodes.leader().await).add_learners(&[NodeId(4)].into()).await.expect("commits");
        nodes.sees(4, "a").await;
        nodes.sees(1, "a").await;
        for lost in [1, 2, 3] {
            nodes.stop(lost).await;
        }
        let metadata = vote_alone(files(nodes.dir(1)), NodeId(1)).expect("the log is intact");
        assert!(metadata.namespaces.contains_key("a"));
        nodes.start(1).await;
        nodes.propose(set("b")).await.expect("the only voter commits");
        nodes.log(1).add_learners(&[NodeId(4)].into()).await.expect("commits");
        nodes.sees(4, "b").await;
        // Node 2 was not lost after all, and returns with an older log.
        nodes.start(2).await;
        nodes.log(1).add_learners(&[NodeId(2)].into()).await.expect("commits");
        nodes.sees(2, "b").await;
        nodes.log(1).set_voters(&[1, 2, 4].map(NodeId).into()).await.expect("commits");
        nodes.propose(set("c")).await.expect("three voters commit again");
        nodes.sees(2, "c").await;
    });
}

#[test]
fn slow_member_catches_up_in_small_batches() {
    run(async {
        let nodes = Nodes::voting(3).await;
        let leader = nodes.leader().await;
        let [slow, _] = others(leader);
        nodes.network.cut.lock().insert(NodeId(slow));
        for number in 0..ENTRIES_KEPT - 5 {
            nodes.propose(set(&format!("a{number}"))).await.expect("two of three form a quorum");
        }
        // Sending the whole backlog in one append would exceed the append timeout.
        let each = FailureTimeout::DEFAULT.raft_append() / 10;
        nodes.network.slow.lock().insert(NodeId(slow), each);
        nodes.network.cut.lock().clear();
        nodes.sees(slow, &format!("a{}", ENTRIES_KEPT - 6)).await;
    });
}

#[test]
fn follower_rejects_proposal_and_names_leader() {
    run(async {
        let nodes = Nodes::voting(3).await;
        let leader = nodes.leader().await;
        let follower = others(leader)[0];
        nodes.knows(follower, |known| known.leader == Some(NodeId(leader))).await;
        let result = nodes.log(follower).propose(set("a"), DEADLINE).await;
        assert_eq!(result, Err(ProposeError::NotLeader { leader: Some(NodeId(leader)) }));
    });
}

#[test]
fn leader_without_quorum_rejects_proposals() {
    run(async {
        let nodes = Nodes::voting(3).await;
        let leader = nodes.leader().await;
        let [follower, _] = others(leader);
        nodes.knows(follower, |known| known.leader.is_some()).await;
        nodes.network.cut.lock().extend([1, 2, 3].map(NodeId));
        let known = nodes.knows(leader, |known| !known.has_quorum()).await;
        assert!(known.is_me, "an openraft leader does not step down until it learns of a new one");
        let result = nodes.log(leader).propose(set("a"), Duration::from_millis(200)).await;
        assert_eq!(result, Err(ProposeError::NoQuorum));
        let known = nodes.knows(follower, |known| known.leader.is_none()).await;
        assert!(!known.has_quorum() && !known.is_me);

        nodes.network.cut.lock().clear();
        nodes.propose(set("b")).await.expect("all three are connected");
        nodes.sees(follower, "b").await;
        assert!(
            !nodes.log(follower).committed().borrow().namespaces.contains_key("a"),
            "the rejected proposal was never in the log"
        );
    });
}

#[test]
fn partitioned_leader_discards_uncommitted_entries() {
    run(async {
        let nodes = Nodes::voting(3).await;
        let leader = nodes.leader().await;
        nodes.network.cut.lock().insert(NodeId(leader));
        // Write directly to openraft to bypass the quorum check.
        let raft = nodes.log(leader).raft;
        let lost =
            tokio::spawn(async move { raft.client_write(Stamped { at_unix_ms: 0, command: set("lost") }).await });
        nodes.knows(leader, |known| !known.has_quorum()).await;
        nodes.propose(set("kept")).await.expect("two of three form a quorum");
        nodes.network.cut.lock().clear();
        nodes.sees(leader, "kept").await;
        let response = in_time(lost).await.expect("task completes");
        let error = response.expect_err("the write was not committed");
        assert!(matches!(error.api_error(), Some(ClientWriteError::LogEntryDiscarded(_))), "{error}");
        assert!(!nodes.log(leader).committed().borrow().namespaces.contains_key("lost"));
    });
}

#[test]
fn restart_restores_committed_state_without_leader() {
    run(async {
        let nodes = Nodes::voting(3).await;
        // Write past a snapshot, so that recovery needs both the snapshot and the log.
        for number in 0..SNAPSHOT_INTERVAL + 5 {
            nodes.propose(set(&format!("n{number}"))).await.expect("commits");
        }
        let last = format!("n{}", SNAPSHOT_INTERVAL + 4);
        for id in 1..=3 {
            nodes.sees(id, &last).await;
        }
        let before = nodes.log(1).committed().borrow().clone();
        for id in 1..=3 {
            nodes.stop(id).await;
        }
        nodes.start(2).await;
        assert!(nodes.log(2).is_initialized().await);
        assert_eq!(*nodes.log(2).committed().borrow(), before);
        assert_eq!(nodes.log(2).leadership().borrow().leader, None, "the previous leader is not running");
        nodes.start(3).await;
        nodes.propose(set("again")).await.expect("two of three form a quorum");
    });
}

#[test]
fn learner_catches_up_by_snapshot_and_becomes_voter() {
    run(async {
        let mut nodes = Nodes::voting(1).await;
        let count = SNAPSHOT_INTERVAL + ENTRIES_KEPT + 5;
        for number in 0..count {
            nodes.propose(set(&format!("n{number}"))).await.expect("commits");
        }
        nodes.add(2).await;
        assert!(!nodes.log(2).is_initialized().await);
        nodes.log(1).add_learners(&[NodeId(2)].into()).await.expect("added");
        nodes.sees(2, &format!("n{}", count - 1)).await;
        let files = std::fs::read_dir(nodes.dir(2)).expect("lists").flatten();
        assert!(files.map(|file| file.file_name()).any(|name| name.to_string_lossy().starts_with("snapshot-0")));
        let known = nodes.knows(2, |known| known.leader == Some(NodeId(1))).await;
        assert_eq!(
            (known.voters.len(), nodes.log(2).raft.metrics().borrow_watched().membership_config.nodes().count()),
            (1, 2)
        );

        nodes.log(1).set_voters(&[NodeId(1), NodeId(2)].into()).await.expect("commits");
        nodes.knows(2, |known| known.voters.len() == 2).await;
        nodes.log(1).set_voters(&[NodeId(2)].into()).await.expect("commits");
        let known = nodes.knows(2, |known| known.is_me && known.has_quorum()).await;
        assert_eq!(
            (known.voters.len(), nodes.log(2).raft.metrics().borrow_watched().membership_config.nodes().count()),
            (1, 2),
            "a demoted voter remains a learner"
        );
        nodes.propose(set("after")).await.expect("commits");
        nodes.sees(1, "after").await;
    });
}

#[test]
fn new_node_at_reused_address_rejects_messages() {
    run(async {
        let mut nodes = Nodes::voting(3).await;
        nodes.propose(set("a")).await.expect("commits");
        let leader = nodes.leader().await;
        let [gone, other] = others(leader);
        nodes.stop(gone).await;
        nodes.add(9).await;
        nodes.network.moved.lock().insert(NodeId(gone), NodeId(9));
        nodes.network.cut.lock().insert(NodeId(other));
        // The leader would keep its quorum if the new node responded on behalf of the stopped one.
        nodes.knows(leader, |known| !known.has_quorum()).await;
        assert!(!nodes.log(9).is_initialized().await);
        assert_eq!(nodes.log(9).leadership().borrow().leader, None);
    });
}

#[test]
fn invalid_messages_get_error_responses() {
    run(async {
        let nodes = Nodes::voting(1).await;
        nodes.propose(set("a")).await.expect("commits");
        let vote = r#"{"leader_id":{"term":9,"node_id":7},"committed":true}"#;
        let meta = r#"{"last_log_id":null,"last_membership":{"log_id":null,"membership":{"configs":[],"nodes":{}}},"snapshot_id":""}"#;
        let snapshot = format!(r#"{{"vote":{vote},"meta":{meta}}}"#);
        let to_me = |message: &str| format!(r#"{{"to":"0000000000000001","message":{{{message}}}}}"#);
        for (rpc, why) in [
            (String::new(), "invalid metadata log message"),
            ("\n\n".into(), "invalid metadata log message"),
            ("[".repeat(10_000), "invalid metadata log message"),
            (to_me(r#""vote":{"vote":1}"#), "invalid metadata log message"),
            (to_me(&format!(r#""snapshot":{snapshot}"#)), "invalid snapshot"),
            (to_me(&format!(r#""snapshot":{snapshot}"#)) + "\n{\"applied\":null}", "invalid snapshot"),
            (to_me(&format!(r#""snapshot":{snapshot}"#)).replace("01\"", "02\""), "this is node 0000000000000001"),
        ] {
            let response = String::from_utf8(nodes.log(1).handle(rpc.as_bytes()).await).expect("text");
            assert!(response.contains("\"failed\":") && response.contains(why), "{rpc:.200} got {response}");
        }
        nodes.propose(set("b")).await.expect("node is still the leader");
    });
}

#[test]
fn oversized_command_is_rejected() {
    run(async {
        let nodes = Nodes::voting(1).await;
        nodes.leader().await;
        let huge = Command::DeleteNamespace { name: "x".repeat(COMMAND_BYTES_MAX) };
        let result = nodes.log(1).propose(huge, DEADLINE).await;
        assert!(matches!(&result, Ok(Err(ChangeRefused::Invalid(why))) if why.contains("larger than")), "{result:?}");
    });
}

#[test]
fn log_without_covering_snapshot_fails_to_open() {
    run(async {
        let nodes = Nodes::voting(1).await;
        for number in 0..SNAPSHOT_INTERVAL + ENTRIES_KEPT + 5 {
            nodes.propose(set(&format!("n{number}"))).await.expect("commits");
        }
        let purged = async {
            while nodes.log(1).raft.metrics().borrow_watched().purged.is_none() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        in_time(purged).await;
        nodes.stop(1).await;
        let files: Vec<PathBuf> = std::fs::read_dir(nodes.dir(1)).expect("lists").flatten().map(|f| f.path()).collect();
        let mut snapshots: Vec<&PathBuf> =
            files.iter().filter(|path| path.to_string_lossy().contains("snapshot-0")).collect();
        snapshots.sort();
        assert_eq!(snapshots.len(), 2);
        std::fs::write(snapshots[1], "damaged").expect("writes");
        let log = nodes.open(1).await.expect("the older snapshot and the log are enough");
        log.shutdown().await;
        std::fs::write(snapshots[0], "damaged").expect("writes");
        let error = nodes.open(1).await.err().expect("no snapshot covers the purged entries");
        assert!(matches!(error, OpenError::NoSnapshot { .. }), "{error}");
    });
}

#[test]
fn large_form_command_replicates_to_all_nodes() {
    run(async {
        let nodes = Nodes::voting(3).await;
        let record = |id: u64| NodeRecord {
            zone: "zone-a".into(),
            addresses: Addresses { peers: format!("node-{id}.example.internal:7400"), ..Addresses::default() },
            memory_bytes: 1 << 30,
            ..NodeRecord::new(NodeId(id), Incarnation(id), format!("node-{id}"))
        };
        let records: Vec<NodeRecord> = (1..=300).map(record).collect();
        let candidates: Vec<Candidate> =
            records.iter().map(|node| Candidate { id: node.id, weight: 100, zone: node.zone.clone() }).collect();
        let table: Vec<Assignment> = place(16384, &candidates, &[]);
        let spec = ClusterSpec {
            name: "large".into(),
            partitions: 16384,
            replicas: 0,
            rebuild_after_ms: 60_000,
            failure_timeout: FailureTimeout::DEFAULT,
            auto_rebalance: false,
            nodes: Vec::new(),
            namespaces: Vec::new(),
        };
        let form = Command::Form {
            cluster_id: NodeId(99),
            spec,
            nodes: records,
            table,
            namespaces: Vec::new(),
            users: Default::default(),
            pin_rules: Default::default(),
            authority: None,
        };
        // On a slow machine, the first attempt may time out and commit anyway.
        let result = nodes.propose(form).await;
        assert!(matches!(result, Ok(Epoch(1)) | Err(ChangeRefused::AlreadyFormed)), "{result:?}");
        for id in 1..=3 {
            in_time(nodes.log(id).committed().wait_for(|metadata| metadata.is_formed()))
                .await
                .expect("node is running");
        }
    });
}

#[test]
fn returning_stale_voter_does_not_depose_leader() {
    run(async {
        let nodes = Nodes::voting(3).await;
        nodes.propose(set("a")).await.expect("commits");
        let leader = nodes.leader().await;
        let [cut, _] = others(leader);
        nodes.network.cut.lock().insert(NodeId(cut));
        nodes.propose(set("b")).await.expect("commits");
        let term = nodes.log(leader).leadership().borrow().term;
        // Forgetting the leader takes longer than any election timeout.
        nodes.knows(cut, |known| known.leader.is_none()).await;
        nodes.network.cut.lock().clear();
        nodes.sees(cut, "b").await;
        let known = nodes.knows(cut, |known| known.leader.is_some()).await;
        assert_eq!((known.leader, known.term), (Some(NodeId(leader)), term), "no election took place");
    });
}

/// Starts three registered voters with a failure timeout of 15 s. Returns them and their leader.
async fn patient_voters() -> (Nodes, u64) {
    let nodes = Nodes::voting_with(3, "15s".parse().expect("in range")).await;
    for id in 1..=3 {
        let node = NodeRecord::new(NodeId(id), Incarnation(id), format!("n{id}"));
        nodes.propose(Command::Register { node }).await.expect("registers");
    }
    let leader = nodes.leader().await;
    for id in others(leader) {
        in_time(nodes.log(id).committed().wait_for(|metadata| metadata.nodes.len() == 3))
            .await
            .expect("node is running");
    }
    (nodes, leader)
}

/// Stops the leader and returns the time until another one is elected.
async fn election_time(nodes: &Nodes, leader: u64) -> Duration {
    let since = Instant::now();
    nodes.stop(leader).await;
    nodes.leader().await;
    since.elapsed()
}

#[tokio::test(start_paused = true)]
async fn raised_timeout_delays_replacing_a_silent_leader() {
    jitter::seed(1);
    let (nodes, leader) = patient_voters().await;
    let took = election_time(&nodes, leader).await;
    assert!(took > Duration::from_secs(10) && took <= nodes.failure_timeout.lease(), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn raised_timeout_allows_proposals_with_slow_voters() {
    jitter::seed(1);
    let (nodes, leader) = patient_voters().await;
    *nodes.network.latency.lock() = 3 * ELECTION.1;
    tokio::time::sleep(10 * ELECTION.1).await;

    let result = nodes.log(leader).propose(set("a"), DEADLINE).await;
    assert!(matches!(result, Ok(Ok(_))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn idle_sole_voter_keeps_its_quorum() {
    let nodes = Nodes::voting(1).await;
    nodes.leader().await;
    tokio::time::sleep(10 * nodes.failure_timeout.raft_silence()).await;

    assert!(nodes.log(1).leads_with_quorum());
}

#[tokio::test(start_paused = true)]
async fn stopping_leader_is_replaced_before_leases_expire() {
    for seed in 0..20 {
        jitter::seed(seed);
        let (nodes, leader) = patient_voters().await;
        let stopping = Command::SetStopping { node: NodeId(leader), incarnation: Incarnation(leader) };
        let epoch = nodes.propose(stopping).await.expect("commits");
        for id in others(leader) {
            in_time(nodes.log(id).committed().wait_for(|metadata| metadata.epoch >= epoch))
                .await
                .expect("node is running");
        }
        // A lease was renewed up to one heartbeat before the stop, and the next heartbeat must find the new leader.
        let took = election_time(&nodes, leader).await;
        assert!(took <= FailureTimeout::DEFAULT.lease() - 2 * HEARTBEAT, "seed {seed}: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn raised_timeout_does_not_delay_election_after_restart() {
    jitter::seed(1);
    let (nodes, leader) = patient_voters().await;
    for id in 1..=3 {
        nodes.stop(id).await;
    }
    let since = Instant::now();
    for id in others(leader) {
        nodes.start(id).await;
    }
    nodes.leader().await;
    assert!(since.elapsed() < Duration::from_secs(3), "{:?}", since.elapsed());
}

#[tokio::test(start_paused = true)]
async fn stalled_leader_is_replaced_in_one_election() {
    for seed in 0..20 {
        jitter::seed(seed);
        let nodes = Nodes::voting(3).await;
        let old = nodes.leader().await;
        for id in others(old) {
            nodes.knows(id, |known| known.leader == Some(NodeId(old))).await;
        }
        let (since, term) = (Instant::now(), nodes.log(old).leadership().borrow().term);
        nodes.network.stalled.lock().insert(NodeId(old));
        nodes.network.running.lock().remove(&NodeId(old));
        let new = nodes.leader().await;
        let took = since.elapsed();
        assert!(
            took <= FailureTimeout::DEFAULT.lease(),
            "seed {seed}: the election took {took:?}, longer than one lease"
        );
        tokio::time::sleep(Duration::from_secs(3)).await;
        let known = nodes.log(new).leadership().borrow().clone();
        assert_eq!(
            (known.leader, known.term),
            (Some(NodeId(new)), term + 1),
            "seed {seed}: the new leader was deposed"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn voter_that_lost_elections_can_still_win() {
    for seed in 0..dcache_test_size::sized(4, 40) {
        jitter::seed(seed);
        let nodes = Nodes::voting(3).await;
        let mut leader = nodes.leader().await;
        let [awaited, _] = others(leader);

        // Each election has two candidates, so 20 defeats in a row have a probability of one in a million.
        for elections in 0.. {
            assert!(elections < 20, "seed {seed}: node {awaited} lost every election");

            for id in others(leader) {
                nodes.knows(id, |known| known.leader == Some(NodeId(leader))).await;
            }
            tokio::time::sleep(ELECTION.1).await;

            let stopped = leader;
            nodes.stop(stopped).await;
            leader = nodes.leader().await;
            if leader == awaited {
                break;
            }
            nodes.start(stopped).await;
        }
    }
}
