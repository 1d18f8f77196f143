//! Peer connections that are delayed, stalled, dead in one direction or reset, driven by a seed.

use crate::lab::{Lab, Path, pass};
use crate::proxy::Fault;
use dcache_harness::history::*;
use dcache_harness::loss::lose_no_more_than_was_shown;
use dcache_harness::*;
use std::time::{Duration, Instant};

/// The duration of one round of random link faults.
const STORM: Duration = Duration::from_secs(8);
const CHANGES_INTERVAL: Duration = Duration::from_millis(400);

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

#[test]
fn strong_writes_survive_random_link_faults() {
    let lab = Lab::new(3);
    let mut rng = Rng(lab.seed);
    let directions = lab.directions();
    let mut nodes = lab.cluster(Path::Proxy, 1);
    let done = survive_rounds("storm", &lab.home, &mut nodes, |_, _| {
        let (until, mut changes) = (Instant::now() + STORM, Vec::new());
        while Instant::now() < until {
            let direction = directions[rng.next_u64() as usize % directions.len()];
            let fault = match rng.next_u64() % 6 {
                0 | 1 => Fault::None,
                2 => Fault::Late { by: ms(rng.next_u64() % 60), up_to: ms(rng.next_u64() % 240) },
                3 => Fault::Stall,
                4 => Fault::Swallow,
                _ => Fault::Break,
            };
            lab.proxy.set(direction, fault);
            changes.push((direction, fault));
            pass(CHANGES_INTERVAL, "the next change");
        }
        lab.proxy.heal();
        changes.len()
    });
    println!("storm: {} link changes", done.iter().sum::<usize>());
}

#[test]
fn strong_writes_survive_dead_outbound_links() {
    for (what, fault) in [("swallowed", Fault::Swallow), ("stalled", Fault::Stall)] {
        let lab = Lab::new(3);
        let nodes = lab.cluster(Path::Proxy, 1);
        survive_with(what, &lab.home, nodes, |_, victim, time| {
            let number = lab.net(victim).number;
            let of_it = lab.directions().into_iter().filter(|(from, _)| *from == number);
            of_it.for_each(|direction| lab.proxy.set(direction, fault));
            time();
            pass(ms(3000), "two leases");
            lab.proxy.heal();
        });
    }
}

#[test]
fn eventual_loss_with_slow_links_is_within_reported_lag() {
    let lab = Lab::new(3);
    let nodes = lab.cluster(Path::Proxy, 1);
    lose_no_more_than_was_shown(
        "eventual, late and killed",
        &lab.home,
        nodes,
        |victim, watch| {
            let late = Fault::Late { by: ms(60), up_to: ms(20) };
            lab.directions().into_iter().for_each(|direction| lab.proxy.set(direction, late));
            let until = Instant::now() + ms(300);
            wait_until("the replicas lag", || {
                assert!(watch.poll());
                (Instant::now() > until).then_some(())
            });
            send("KILL", victim.process.id());
        },
        |victim| {
            lab.proxy.heal();
            *victim = lab.start(lab.place(victim), Path::Proxy);
        },
    );
}

/// The gateways learn of the shutdown while their last requests are still in flight.
#[test]
fn graceful_shutdown_completes_requests_in_flight() {
    let lab = Lab::new(3);
    let mut nodes = lab.cluster(Path::Proxy, 1);
    for place in 0..3 {
        let mut victim = nodes.remove(place);
        let history = History::new(&format!("s:{place}:"), &nodes);
        history.run(|| {
            let inbound = lab.directions().into_iter().filter(|(_, to)| *to == lab.net(&victim).number);
            inbound.for_each(|direction| lab.proxy.set(direction, Fault::LateRequests(ms(250))));
            pass(ms(300), "delayed requests");
            send("TERM", victim.process.id());
            assert_eq!(victim.process.wait(), 0, "{}", victim.log());
            lab.proxy.heal();
        });
        history.check_end(&nodes[0].gateway);
        assert_eq!(*history.errors.lock().unwrap(), Vec::<String>::new());
        nodes.insert(place, lab.start(place, Path::Proxy));
        nodes.iter().for_each(|node| wait_until_healthy(&lab.home, node));
    }
}
