//! Tests of scripts that run on a worker: eligibility, ordering and fallback to a script thread.

use super::{begin, eval};
use crate::job::Job;
use crate::node::Node;
use crate::script::{LuaVm, Outside};
use crate::session::Step;
use crate::tests::fixture::{Caller, Cluster, hold, pass};
use dcache_protocol::resp::value::encode_request;
use dcache_state::clients::listener_kind::ListenerKind;
use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

const OUTSIDE: Outside = Outside { pause: |_| panic!("a worker must not block"), log: |_, _| () };

/// Returns the job for a script request without submitting it.
fn job_of(cluster: &Cluster, args: &[&str]) -> Arc<Job> {
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let (_, step, _) = begin(&mut client, args);
    let Step::Forward(pending_reply) = step else { panic!("{step:?}") };
    Arc::clone(pending_reply.job().expect("a script"))
}

/// Tries to run a job on a worker. Returns the reply, or `None` if the job needs a script thread.
fn run_here(cluster: &Cluster, job: &Arc<Job>) -> Option<String> {
    let mut machine = LuaVm::of_worker(&cluster.nodes[0], 0, OUTSIDE);
    let has_run = machine.run_here(job);
    assert_eq!(has_run, job.reply.is_settled());
    has_run.then(|| match cluster.nodes[0].settled(0, job) {
        crate::Settled::Replied(_, reply, _) => String::from_utf8_lossy(&reply).into_owned(),
        crate::Settled::Again(_) => panic!("expected a reply"),
    })
}

/// Runs a job as a script thread would. Each line that the script logs advances the clock by 5 seconds.
fn run_on_a_thread(cluster: &Cluster, job: &Arc<Job>) -> String {
    cluster.nodes[0].submit(0, job, Arc::new(|| {}));
    cluster.nodes[0].poll_rounds(0);
    let outside = Outside { pause: |_| (), log: |_, _| pass(Duration::from_secs(5)) };
    let mut machine = LuaVm::new(&cluster.nodes[0], 0, outside);
    while machine.run_next() {}
    match cluster.nodes[0].settled(0, job) {
        crate::Settled::Replied(_, reply, _) => String::from_utf8_lossy(&reply).into_owned(),
        crate::Settled::Again(again) => run_on_a_thread(cluster, &again),
    }
}

/// Runs a script on a script thread until it counts as short.
fn make_known(cluster: &Cluster, script: &str, key: &str) {
    let mut client = cluster.client(0, ListenerKind::Gateway);
    (0..16).for_each(|_| drop(eval(&mut client, script, &[key])));
}

#[test]
fn worker_runs_only_scripts_measured_as_short() {
    let cluster = Cluster::new(1);
    let script = "return redis.call('incr', KEYS[1])";
    let job = job_of(&cluster, &["EVAL", script, "1", "k"]);
    assert_eq!(run_here(&cluster, &job), None, "the script has no run history");
    make_known(&cluster, script, "k");
    let job = job_of(&cluster, &["EVAL", script, "1", "k"]);
    assert_eq!(run_here(&cluster, &job).as_deref(), Some(":17\r\n"));
    let sum = String::from_utf8_lossy(&crate::script::cache::sum_of(script.as_bytes())).into_owned();
    let named = job_of(&cluster, &["EVALSHA", &sum, "1", "k"]);
    assert_eq!(run_here(&cluster, &named).as_deref(), Some(":18\r\n"));
    let looping = "for i = 1, 1 do redis.call('incr', KEYS[1]) end return redis.call('get', KEYS[1])";
    make_known(&cluster, looping, "k");
    let job = job_of(&cluster, &["EVAL", looping, "1", "k"]);
    assert_eq!(run_here(&cluster, &job).as_deref(), Some("$2\r\n35\r\n"));
}

#[test]
fn long_loop_is_undone_and_restarts_on_a_thread() {
    let spin = "for i = 1, 1e5 do end";
    let caught = format!("repeat until pcall(function() {spin} end)");
    for slow in [spin, &caught, &format!("repeat until pcall(coroutine.wrap(function() {caught} end))")] {
        let cluster = Cluster::new(1);
        let script = format!("local n = redis.call('incr', KEYS[1]) if ARGV[1] then {slow} end return n");
        make_known(&cluster, &script, "k");
        let job = job_of(&cluster, &["EVAL", &script, "1", "k", "slow"]);
        assert_eq!(run_here(&cluster, &job), None);
        assert_eq!(run_on_a_thread(&cluster, &job), ":17\r\n", "{slow}");
    }
}

/// Passes a pipeline to a session that has a worker's machine, and returns its output.
fn advance(client: &mut Caller<'_>, requests: &[&[&str]]) -> (String, Step) {
    let (mut input, mut out, mut machine) = (Vec::new(), Vec::new(), LuaVm::of_worker(&client.node, 0, OUTSIDE));
    requests.iter().for_each(|args| encode_request(args, &mut input));
    let step = client.session.advance_with(&client.node, Some(&mut machine), &input, &mut out).step;
    (String::from_utf8_lossy(&out).replace("\r\n", "|"), step)
}

#[test]
fn short_scripts_are_answered_within_their_batch() {
    let (cluster, script) = (Cluster::new(1), "return redis.pcall('incr', KEYS[1])");
    make_known(&cluster, script, "k");
    let (mut client, call) = (cluster.client(0, ListenerKind::Gateway), ["EVAL", script, "1", "k"]);
    client.run("CONFIG SET slowlog-log-slower-than 0");
    let (replies, step) = advance(&mut client, &[&call, &call, &["SET", "k", "x"], &call]);
    assert_eq!(replies, ":17|:18|+OK|-ERR value is not an integer or out of range|");
    assert!(matches!(step, Step::NeedInput { .. }), "{step:?}");
    assert_eq!(client.request("SLOWLOG GET 100").matches("|EVAL|").count(), 3);
    let stats = client.request("INFO commandstats");
    let line = stats.split('|').find(|line| line.starts_with("cmdstat_eval:calls=19,"));
    assert!(line.is_some_and(|line| line.ends_with("failed_calls=1")), "{stats}");
}

#[test]
fn restarted_script_is_not_overtaken() {
    let cluster = Cluster::new(1);
    let script = "local n = redis.call('incr', KEYS[1]) for i = 1, ARGV[1] or 0 do end return n";
    (0..4).for_each(|_| make_known(&cluster, script, "k"));
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let (_, step) = advance(&mut client, &[&["EVAL", script, "1", "k", "1e5"]]);
    let Step::Forward(pending_reply) = step else { panic!("{step:?}") };
    let (_, step) = advance(&mut client, &[&["EVAL", script, "1", "k"]]);
    assert!(matches!(step, Step::Waiting), "{step:?}");
    assert_eq!(run_on_a_thread(&cluster, pending_reply.job().expect("a script")), ":65\r\n");
}

#[test]
fn worker_declines_script_on_busy_slot() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let script = "return redis.call('incr', KEYS[1])";
    make_known(&cluster, script, "k");
    let held = hold(node, "k");
    let job = job_of(&cluster, &["EVAL", script, "1", "k"]);
    assert_eq!(run_here(&cluster, &job), None, "another job is ahead in the queue");
    drop(held);
    assert!(!node.has_locks(), "the declined job holds nothing");
    assert_eq!(run_on_a_thread(&cluster, &job), ":17\r\n", "a script thread runs the declined job");
    assert_eq!(run_here(&cluster, &job_of(&cluster, &["EVAL", script, "1", "k"])).as_deref(), Some(":18\r\n"));
}

#[test]
fn slow_script_moves_to_thread_before_first_write() {
    let cluster = Cluster::new(1);
    // Enough straight-line statements for the instruction hook to fire.
    let long = "a = a + 1 ".repeat(30_000);
    let reading = format!("local a = 0 if ARGV[1] then {long} end return redis.call('incr', KEYS[1]) + a");
    make_known(&cluster, &reading, "k");
    let short = job_of(&cluster, &["EVAL", &reading, "1", "k"]);
    assert_eq!(run_here(&cluster, &short).as_deref(), Some(":17\r\n"));
    let job = job_of(&cluster, &["EVAL", &reading, "1", "k", "now"]);
    assert_eq!(run_here(&cluster, &job), None);
    assert_eq!(run_on_a_thread(&cluster, &job), ":30018\r\n", "the aborted attempt had no effect");
    let writing = format!("local a = redis.call('incr', KEYS[1]) if ARGV[1] then {long} end return a");
    make_known(&cluster, &writing, "l");
    let job = job_of(&cluster, &["EVAL", &writing, "1", "l", "now"]);
    assert_eq!(
        run_here(&cluster, &job).as_deref(),
        Some(":30017\r\n"),
        "a script that has written finishes on the worker"
    );
}

#[test]
fn worker_never_waits_for_undeclared_key() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let script = "redis.call('incr', KEYS[1]) if ARGV[1] then return redis.call('incr', ARGV[1]) end return 1";
    make_known(&cluster, script, "k");
    let job = |other| job_of(&cluster, &["EVAL", script, "1", "k", other]);
    assert_eq!(run_here(&cluster, &job("free")).as_deref(), Some(":1\r\n"));
    let (taken, blocked) = (hold(node, "taken"), job("taken"));
    assert_eq!(run_here(&cluster, &blocked), None);
    drop(taken);
    assert_eq!(run_on_a_thread(&cluster, &blocked), ":1\r\n");
    assert_eq!(cluster.client(0, ListenerKind::Gateway).request("GET k"), "$2|18|", "the first attempt was undone");
    let taken = hold(node, "taken");
    let reading = "if ARGV[1] then redis.call('get', ARGV[1]) end return redis.call('incr', KEYS[1])";
    make_known(&cluster, reading, "l");
    let job = |other| job_of(&cluster, &["EVAL", reading, "1", "l", other]);
    assert_eq!(
        run_here(&cluster, &job("free")).as_deref(),
        Some(":17\r\n"),
        "a free undeclared key can be used on a worker"
    );
    assert_eq!(run_here(&cluster, &job("taken")), None, "a busy undeclared key moves the script to a thread");
    drop(taken);
}

#[test]
fn clock_is_frozen_during_script() {
    let cluster = Cluster::new(1);
    let script = "redis.call('set', KEYS[1], 'v', 'px', 1000) redis.log(redis.LOG_WARNING, 'slow') return redis.call('get', KEYS[1])";
    let job = job_of(&cluster, &["EVAL", script, "1", "k"]);
    assert_eq!(run_on_a_thread(&cluster, &job), "$1\r\nv\r\n");
    assert_eq!(cluster.client(0, ListenerKind::Gateway).request("GET k"), "$-1|");
}

thread_local! {
    static NODE: RefCell<Option<Arc<Node>>> = const { RefCell::new(None) };
}

#[test]
fn keys_do_not_expire_during_script() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("RPUSH l first");
    client.run("PEXPIRE l 250");
    let script = "redis.call('rpush', KEYS[1], 'x') redis.log(redis.LOG_NOTICE, '') redis.call('rpush', KEYS[1], 'y') \
                  redis.call('persist', KEYS[1]) return redis.call('lrange', KEYS[1], 0, -1)";
    let job = job_of(&cluster, &["EVAL", script, "1", "l"]);
    NODE.set(Some(Arc::clone(&cluster.nodes[0])));
    let log = |_, _: &[u8]| {
        pass(Duration::from_secs(3));
        NODE.with_borrow(|node| node.iter().for_each(|node| _ = node.maintain(0, 1)));
    };
    cluster.nodes[0].submit(0, &job, Arc::new(|| {}));
    let mut machine = LuaVm::new(&cluster.nodes[0], 0, Outside { pause: |_| (), log });
    while machine.run_next() {}
    let crate::Settled::Replied(_, reply, _) = cluster.nodes[0].settled(0, &job) else { panic!("expected a reply") };
    assert_eq!(String::from_utf8_lossy(&reply), "*3\r\n$5\r\nfirst\r\n$1\r\nx\r\n$1\r\ny\r\n");
    client.run("PEXPIRE l 250");
    pass(Duration::from_secs(1));
    cluster.nodes[0].maintain(0, 1);
    assert_eq!(cluster.nodes[0].items(), 0, "the key expires once no script is running");
}
