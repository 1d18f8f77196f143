//! Tests of exclusion, fairness and freedom from deadlock.

use super::*;
use std::sync::atomic::{AtomicBool, AtomicUsize};

fn write(slot: u16, key: u64) -> Lock {
    Lock { slot, key, is_shared: false }
}

fn read(slot: u16, key: u64) -> Lock {
    Lock { slot, key, is_shared: true }
}

fn locks() -> Arc<Locks> {
    Arc::new(Locks::new(4))
}

fn queued(locks: &Arc<Locks>, holder: Holder, wanted: &[Lock]) -> Claim {
    let mut claim = locks.claim(0, holder);
    claim.acquire(wanted, OnConflict::Queue);
    claim
}

fn admits(locks: &Locks, lock: Lock) -> bool {
    locks.enter(0, Some(lock.slot), std::iter::once(lock)).is_some()
}

#[test]
fn lock_excludes_only_conflicting_commands() {
    let locks = locks();
    let claim = queued(&locks, Holder::Brief, &[write(1, 1), read(1, 2), Lock::on_slot(2)]);
    let admitted = [read(1, 1), read(1, 2), write(1, 2), write(1, 3), read(2, 9)].map(|it| admits(&locks, it));
    assert_eq!(admitted, [false, true, false, true, false]);
    let key_guard = locks.act_for(0, &claim);
    assert!(admits(&locks, write(1, 1)), "the holder may use its keys");
    drop((key_guard, claim));
    assert!(!locks.are_used());
}

#[test]
fn key_that_is_kept_for_a_waiter_is_tentative() {
    let locks = locks();
    let _turn = queued(&locks, Holder::Turn, &[write(7, 1)]);

    assert_eq!(locks.first_tentative(0), Some(7));
}

#[test]
fn whole_claim_acts_like_locks_on_every_slot() {
    let locks = locks();
    for is_shared in [false, true] {
        let whole = locks.enter_whole(1, is_shared).expect("the node has no claims");
        assert_eq!([read(7, 1), write(7, 1)].map(|it| admits(&locks, it)), [is_shared, false]);
        assert!(locks.enter(1, Some(7), std::iter::once(write(7, 1))).is_some(), "the holder may use its keys");
        assert!(!locks.claim(0, Holder::Brief).try_thin(7));
        assert!(locks.enter_whole(2, is_shared).is_none());
        assert!(!locks.are_free(7..=8));

        let writer = queued(&locks, Holder::Round, &[write(7, 1)]);
        assert_eq!(writer.grant(), Grant::Waiting);
        assert!(!admits(&locks, write(9, 1)), "an inflated claim still holds every slot");

        drop(whole);
        assert_eq!(writer.grant(), Grant::Granted);
        assert!(admits(&locks, write(9, 1)));
    }
    assert!(!locks.are_used());
}

#[test]
fn whole_claim_needs_a_node_without_claims() {
    let locks = locks();
    let mut thin = locks.claim(0, Holder::Brief);
    assert!(thin.try_thin(3));
    assert!(locks.enter_whole(1, true).is_none());
    drop(thin);

    let ordinary = queued(&locks, Holder::Round, &[write(3, 1)]);
    assert!(locks.enter_whole(1, true).is_none());
    drop(ordinary);

    assert!(locks.drain(0..=3, Duration::ZERO));
    assert!(locks.enter_whole(1, true).is_none());
    locks.reopen(&(0..=3));

    assert!(locks.enter_whole(1, true).is_some());
    assert!(admits(&locks, write(3, 1)));
}

#[test]
fn readers_do_not_starve_a_queued_writer() {
    let locks = locks();
    let [reader, writer, later] = [read(1, 1), write(1, 1), read(1, 1)].map(|it| queued(&locks, Holder::Brief, &[it]));
    assert_eq!([writer.grant(), later.grant()], [Grant::Waiting; 2]);
    drop(reader);
    assert_eq!([writer.grant(), later.grant()], [Grant::Granted, Grant::Waiting]);
    drop(writer);
    assert_eq!(later.grant(), Grant::Granted);
}

#[test]
fn running_script_overtakes_claims_that_wait_for_it() {
    let locks = locks();
    let brief = queued(&locks, Holder::Brief, &[write(7, 1)]);
    let mut script = queued(&locks, Holder::Script(1), &[Lock::on_slot(9)]);
    let behind = queued(&locks, Holder::Script(2), &[Lock::on_slot(7), Lock::on_slot(9)]);
    assert_eq!(script.acquire(&[Lock::on_slot(7)], OnConflict::Overtake), Grant::Waiting);
    drop(brief);
    assert_eq!([script.grant(), behind.grant()], [Grant::Granted, Grant::Waiting]);
    drop(script);
    assert_eq!(behind.grant(), Grant::Granted);
    let denied = locks.claim(0, Holder::Script(3)).acquire(&[write(7, 1)], OnConflict::Overtake);
    assert_eq!(denied, Grant::Denied(Denial::Conflict), "two scripts could wait for each other");
}

#[test]
fn waiting_claim_is_denied_at_its_deadline() {
    let (locks, is_woken) = (locks(), Arc::new(AtomicBool::new(false)));
    let [_holder, waiter] = [(); 2].map(|()| queued(&locks, Holder::Round, &[write(1, 1)]));
    let flag = Arc::clone(&is_woken);
    waiter.wait(Duration::from_secs(2), true, Arc::new(move || flag.store(true, Relaxed)));
    locks.sweep(Duration::from_secs(1), &[]);
    assert!(!is_woken.load(Relaxed));
    locks.sweep(Duration::from_secs(2), &[]);
    assert_eq!((is_woken.load(Relaxed), waiter.grant()), (true, Grant::Denied(Denial::TimedOut)));
}

#[test]
fn draining_partition_refuses_new_claims() {
    let locks = locks();
    let holder = queued(&locks, Holder::Round, &[write(1, 1)]);
    let grant = |slot| queued(&locks, Holder::Brief, &[write(slot, 2)]).grant();
    assert!(!locks.drain(0..=9, Duration::ZERO));
    assert_eq!([grant(2), grant(10)], [Grant::Denied(Denial::Draining), Grant::Granted]);
    drop(holder);
    assert!(locks.drain(0..=9, Duration::from_millis(900)));
    assert_eq!(grant(2), Grant::Denied(Denial::Draining));
    locks.reopen(&(0..=9));
    assert_eq!(grant(2), Grant::Granted);
}

#[test]
fn random_claims_are_exclusive_and_never_deadlock() {
    let (locks, mut state) = (locks(), 1u64);
    let mut below = |bound: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % bound
    };
    let mut claims: Vec<(Claim, Vec<Lock>)> = Vec::new();
    for _ in 0..20_000 {
        if below(12) < claims.len() as u64 {
            claims.remove(below(claims.len() as u64) as usize);
        } else {
            let count = if below(20) == 0 { 40 } else { 1 + below(4) };
            let random = |_| Lock { slot: below(3) as u16, key: below(12), is_shared: below(2) == 0 };
            let wanted: Vec<Lock> = (0..count).map(random).collect();
            claims.push((queued(&locks, Holder::Round, &wanted), wanted));
        }
        assert!(claims.first().is_none_or(|(oldest, _)| oldest.grant() == Grant::Granted), "{locks:?}");
        let mut held: Vec<Lock> = Vec::new();
        for (_, wanted) in claims.iter().filter(|(claim, _)| claim.grant() == Grant::Granted) {
            let is_taken = |one: &Lock| held.iter().any(|other| one.slot == other.slot && one.conflicts_with(*other));
            assert!(!wanted.iter().any(is_taken), "{locks:?}");
            held.extend(wanted);
        }
    }
    claims.clear();
    assert!(!locks.are_used());
}

#[test]
fn claims_exclude_announced_commands_of_other_threads() {
    const INCREMENTS: usize = 20_000;
    let (locks, counter) = (locks(), AtomicUsize::new(0));
    // This loses an update if two threads run it at once.
    let increment = || counter.store(std::hint::black_box(counter.load(Relaxed)) + 1, Relaxed);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let key_guards = std::iter::repeat_with(|| locks.enter(1, Some(1), std::iter::once(write(1, 1))));
            key_guards.flatten().take(INCREMENTS).for_each(|_key_guard| increment());
        });
        for _ in 0..INCREMENTS {
            let _key_guard = locks.enter_claimed(0, queued(&locks, Holder::Brief, &[write(1, 1)]));
            increment();
        }
    });
    assert_eq!(counter.into_inner(), 2 * INCREMENTS);
}

fn thin(locks: &Locks, holder: Holder, slot: u16) -> Option<Claim> {
    let mut claim = locks.claim(0, holder);
    claim.try_thin(slot).then_some(claim)
}

#[test]
fn thin_claim_never_locks_the_table() {
    let locks = locks();
    let _locked = locks.table.lock();

    let claim = thin(&locks, Holder::Brief, 1).expect("the slot is free");
    assert_eq!([admits(&locks, read(1, 1)), admits(&locks, write(2, 1))], [false, true]);
    assert!(thin(&locks, Holder::Brief, 1).is_none());

    let key_guard = locks.enter_claimed(0, claim);
    assert!(admits(&locks, write(1, 1)), "the holder may use its slot");
    drop(key_guard);
    assert!(!locks.are_used_in(1));
}

#[test]
fn others_wait_for_a_thin_claim() {
    let locks = locks();
    let holder = thin(&locks, Holder::Brief, 1).expect("the slot is free");

    let waiter = queued(&locks, Holder::Round, &[write(2, 1), read(1, 1)]);
    assert_eq!(waiter.grant(), Grant::Waiting);

    let key_guard = locks.enter_claimed(0, holder);
    assert!(admits(&locks, write(1, 1)), "the holder need not know of the inflation");
    drop(key_guard);

    assert_eq!(waiter.grant(), Grant::Granted);
    assert!(thin(&locks, Holder::Brief, 1).is_none());
    drop(waiter);
    assert!(!locks.are_used());
}

#[test]
fn thin_set_holds_each_written_slot() {
    let locks = locks();
    let other_thread = |lock: Lock| locks.enter(1, Some(lock.slot), std::iter::once(lock)).is_some();

    let key_guard = locks.enter_thin_set(0, &[write(1, 1), write(2, 1), read(2, 2)]).expect("the slots are free");
    assert!(!locks.are_used(), "the table has no claim");
    assert_eq!([read(1, 2), read(2, 1), read(3, 1)].map(other_thread), [false, false, true]);

    let waiter = queued(&locks, Holder::Round, &[write(2, 1), write(3, 1)]);
    assert_eq!([write(1, 1), write(2, 1)].map(|lock| admits(&locks, lock)), [true, true]);

    drop(key_guard);
    assert_eq!(waiter.grant(), Grant::Granted);
    assert!(!locks.are_used_in(1));
}

#[test]
fn thin_claim_respects_locks_in_other_slots() {
    let locks = locks();
    let _holder = queued(&locks, Holder::Round, &[write(3, 1)]);
    let admitted = || [write(3, 1), write(3, 2)].map(|lock| admits(&locks, lock));

    let key_guard = locks.enter_thin_set(0, &[write(1, 1), write(2, 1)]).expect("the slots are free");
    assert_eq!(admitted(), [false, true]);
    drop(key_guard);

    let claim = thin(&locks, Holder::Brief, 1).expect("the slot is free");
    let _key_guard = locks.act_for(0, &claim);
    assert_eq!(admitted(), [false, true]);
}

#[test]
fn refused_thin_set_keeps_no_slot() {
    let locks = locks();
    let _holder = thin(&locks, Holder::Script(1), 100);
    let too_many: Vec<Lock> = (1..=17).map(|slot| write(slot, 1)).collect();

    for wanted in [&[write(1, 1), write(100, 1)][..], &[write(1, 1), read(2, 1)], &too_many] {
        assert!(locks.enter_thin_set(0, wanted).is_none());
        assert!(!(1..=17).any(|slot| locks.are_used_in(slot)));
    }
}

#[test]
fn thin_script_can_take_another_slot() {
    let locks = locks();
    let mut script = thin(&locks, Holder::Script(1), 1).expect("the slot is free");
    let mut other = thin(&locks, Holder::Script(2), 2).expect("the slot is free");

    assert_eq!(script.acquire(&[Lock::on_slot(3)], OnConflict::Overtake), Grant::Granted);
    assert_eq!(script.acquire(&[Lock::on_slot(2)], OnConflict::Overtake), Grant::Denied(Denial::Conflict));

    drop(script);
    assert_eq!(other.acquire(&[Lock::on_slot(1)], OnConflict::Overtake), Grant::Granted);
    drop(other);
    assert!(!locks.are_used() && !(1..=3).any(|slot| locks.are_used_in(slot)));
}

#[test]
fn switchover_and_shutdown_wait_for_thin_claims() {
    let locks = locks();
    let [inside, outside] = [1, 10].map(|slot| thin(&locks, Holder::Brief, slot));

    assert!(!locks.drain(0..=9, Duration::ZERO));
    assert!(thin(&locks, Holder::Brief, 2).is_none());
    drop(inside);
    assert!(locks.drain(0..=9, Duration::ZERO));

    locks.reopen(&(0..=9));
    assert!(thin(&locks, Holder::Brief, 2).is_some());

    locks.close(Duration::ZERO);
    assert!(locks.are_used() && thin(&locks, Holder::Brief, 2).is_none());
    drop(outside);
    assert!(!locks.are_used());
}

#[test]
fn long_thin_claim_outlasts_sweeps() {
    let locks = locks();
    let sweep = |seconds: RangeInclusive<u64>| seconds.for_each(|now| locks.sweep(Duration::from_secs(now), &[]));

    sweep(1..=5);
    let claim = thin(&locks, Holder::Brief, 1);
    sweep(6..=20);

    assert!(!admits(&locks, read(1, 1)));
    assert!(locks.clock_lag(1, Duration::from_secs(20)) >= Duration::from_secs(15));

    drop(claim);
    sweep(21..=22);
    assert!(!locks.counts.may_be_used());
}

#[test]
fn thin_claims_exclude_all_other_threads() {
    const INCREMENTS: usize = 20_000;
    let locks = locks();
    let counter = AtomicUsize::new(0);

    // This loses an update if two threads run it at once.
    let increment = |_key_guard| counter.store(std::hint::black_box(counter.load(Relaxed)) + 1, Relaxed);
    let enter = |thread| match thread {
        0 => locks.enter(thread, Some(1), std::iter::once(write(1, 1))),
        1 => {
            let mut claim = locks.claim(thread, Holder::Brief);
            let is_granted = claim.acquire(&[write(1, 1)], OnConflict::Fail) == Grant::Granted;
            is_granted.then(|| locks.enter_claimed(thread, claim))
        }
        2 => thin(&locks, Holder::Brief, 1).map(|claim| locks.enter_claimed(thread, claim)),
        _ => locks.enter_thin_set(thread, &[write(2, 1), write(1, 1)]),
    };

    std::thread::scope(|scope| {
        for thread in 0..4 {
            let key_guards = std::iter::repeat_with(move || enter(thread)).inspect(|entered| {
                if entered.is_none() {
                    std::thread::yield_now();
                }
            });
            scope.spawn(move || key_guards.flatten().take(INCREMENTS).for_each(increment));
        }
    });

    assert!(!locks.are_used() && !locks.are_used_in(1));
    assert_eq!(counter.into_inner(), 4 * INCREMENTS);
}

#[test]
fn turn_can_precede_waiting_claims() {
    let locks = locks();
    let writer = queued(&locks, Holder::Round, &[write(1, 1)]);
    let later = queued(&locks, Holder::Brief, &[write(1, 1)]);

    let mut turn = locks.claim(0, Holder::Turn);
    assert_eq!(turn.acquire(&[write(1, 1)], OnConflict::QueueFirst), Grant::Waiting);
    drop(writer);
    assert_eq!((turn.grant(), later.grant()), (Grant::Granted, Grant::Waiting));

    drop(turn);
    assert_eq!(later.grant(), Grant::Granted);
}

#[test]
fn only_rounds_give_up_behind_a_turn() {
    let locks = locks();
    let _turn = queued(&locks, Holder::Turn, &[write(1, 1)]);
    let command = queued(&locks, Holder::Brief, &[write(1, 1)]);
    let mut round = locks.claim(0, Holder::Round);
    round.acquire(&[write(1, 1)], OnConflict::QueueInRound);

    locks.sweep(Duration::from_millis(100), &[]);
    assert_eq!(round.grant(), Grant::Waiting);

    locks.sweep(Duration::from_millis(120), &[]);
    assert_eq!((round.grant(), command.grant()), (Grant::Denied(Denial::Conflict), Grant::Waiting));
}
