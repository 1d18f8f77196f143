//! The scenario of settings that change while clients write and a node fails: the pins, and the defaults of an upgrade.
//!
//! A change of the pins takes the steps of the server's pin fence, with a pause after each. Whether it is made or refused,
//! no acknowledged write may be lost. After the upgrade's new defaults, a crash may lose none in `default` either.

use crate::backfills::{Fault, SETTLING_TIME, inject};
use crate::net::MS;
use crate::steps::{request, request_until_served, until_in_sync};
use crate::world::World;
use dcache_cluster::metadata::{Command, PinFence, PinRuleChange};
use dcache_core::key_moves;
use dcache_protocol::namespace::KeyMoves;
use std::collections::BTreeSet;
use std::rc::Rc;
use tokio::time::sleep;

const PIN_CHANGES: usize = 6;
const WRITES: usize = 4;

/// Runs the scenario, and reports the first violation to the world.
pub async fn run(world: &Rc<World>) {
    let episodes = async {
        for number in 0..PIN_CHANGES {
            change_pins(world, number).await?;
        }
        adopt_defaults(world).await
    };

    match episodes.await {
        Ok(()) => world.was_calm.set(true),
        Err(violation) => world.violate(violation),
    }
}

async fn change_pins(world: &Rc<World>, number: usize) -> Result<(), String> {
    until_in_sync(world).await?;

    let prefix = format!("s:q{number}:");
    let fault = [Fault::None, Fault::None, Fault::Switchover, Fault::Stop, Fault::Crash][world.random(0..5) as usize];
    let (written, (), ()) = tokio::join!(write(world, &prefix), add_rule(world, &prefix), inject(world, fault));
    sleep(SETTLING_TIME).await;

    if let Some(fence) = &world.metadata().pin_fence {
        propose(world, Command::LowerPinFence { node: fence.node }).await;
    }
    check(world, &written).await.map_err(|violation| format!("after a change of the pins and {fault:?}, {violation}"))
}

async fn adopt_defaults(world: &Rc<World>) -> Result<(), String> {
    until_in_sync(world).await?;

    let adopt = propose(world, Command::AdoptDefaults { keep_data: ["default".into()].into() });
    let (before, ()) = tokio::join!(write(world, "before:"), adopt);
    sleep(SETTLING_TIME).await;
    until_in_sync(world).await?;

    let (after, ()) = tokio::join!(write(world, "after:"), inject(world, Fault::Crash));
    sleep(SETTLING_TIME).await;
    check(world, &[before, after].concat()).await.map_err(|violation| format!("with the new defaults, {violation}"))
}

/// Adds a pin rule for `prefix` from a random node, unless a key is in its way or the node fails.
async fn add_rule(world: &Rc<World>, prefix: &str) {
    let index = world.random(0..world.layout.founders as u64) as usize;
    let Some(process) = world.process(index) else { return };

    let change = PinRuleChange { added: [format!("{prefix}*:")].into(), ..PinRuleChange::default() };
    let command = Command::ChangePinRules { change };
    let pinning = world.metadata().pinning_after(&command).expect("the rule is valid");
    let fence = PinFence { node: world.id_of(index), pinning };

    let steps = async {
        pause(world).await;
        process.propose(Command::RaisePinFence { fence: fence.clone() }).await;

        let moves = count(world, &fence).await;
        let counted: BTreeSet<_> = moves.partitions.iter().collect();
        let is_safe = moves.relocated == 0 && counted.len() == usize::from(world.layout.partitions);

        pause(world).await;
        world.count_success(format!("pin change {}", if is_safe { "made" } else { "refused" }));
        process.propose(if is_safe { command } else { Command::LowerPinFence { node: fence.node } }).await;
    };
    process.while_alive(steps).await;
}

/// Counts the keys of every node that has raised `fence` in time.
async fn count(world: &Rc<World>, fence: &PinFence) -> KeyMoves {
    let mut moves = KeyMoves::default();

    for node in world.nodes() {
        let Some(process) = world.process(node) else { continue };
        let mut locked = None;

        for _ in 0..200 {
            let metadata = process.with(|core| core.view().metadata.clone());
            if metadata.pin_fence.as_ref() == Some(fence) {
                let locked = locked.get_or_insert_with(|| process.with(|core| key_moves::await_earlier_batches(core)));
                process.with(|core| key_moves::retain_locked(core, locked));

                if locked.is_empty() {
                    moves.add(process.with(|core| key_moves::count(core, &metadata.namespaces, &fence.pinning)));
                    break;
                }
            }
            sleep(MS * 5).await;
        }
    }
    moves
}

/// Writes new keys with `prefix` in several ways, and returns those that were acknowledged.
async fn write(world: &Rc<World>, prefix: &str) -> Vec<String> {
    let mut acknowledged = Vec::new();
    pause(world).await;

    for _ in 0..WRITES {
        pause(world).await;

        let [key, other] = [(); 2].map(|()| format!("{prefix}{}:job", world.next_value()));
        let script = "redis.call('set', KEYS[1], 1) return redis.call('set', ARGV[1], 1)";
        let (args, keys) = match world.random(0..3) {
            0 => (vec!["SET", &key, "1"], 1),
            1 => (vec!["MSET", &key, "1", &other, "1"], 2),
            _ => (vec!["EVAL", script, "1", &key, &other], 2),
        };

        if request(world, &args).await == "+OK\r\n" {
            acknowledged.extend([key, other].into_iter().take(keys));
        }
    }
    acknowledged
}

async fn check(world: &Rc<World>, keys: &[String]) -> Result<(), String> {
    for key in keys {
        if request_until_served(world, &["EXISTS", key]).await? != ":1\r\n" {
            return Err(format!("{key} is lost"));
        }
    }
    Ok(())
}

async fn propose(world: &Rc<World>, command: Command) {
    let process = world.nodes().find_map(|node| world.process(node)).expect("at most one node is down");
    assert!(process.propose(command).await, "a healthy cluster commits");
}

async fn pause(world: &World) {
    sleep(MS * world.random(0..60) as u32).await;
}
