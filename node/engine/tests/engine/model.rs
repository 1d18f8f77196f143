//! Property tests of the engine against the model in `history`: for every policy, across policy changes, and with and
//! without memory pressure.

use crate::history::{Id, Op, SLOTS, run, run_with_pages};
use dcache_engine::*;
use dcache_test_size::sized;
use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

fn config() -> impl Strategy<Value = Option<NamespaceConfig>> {
    let max = prop::option::of((256u64 << 10)..(2 << 20));
    let min = prop_oneof![Just(0u64), 0u64..(512 << 10)];
    let of = (prop::sample::select(Policy::ALL.to_vec()), prop::sample::select(Scope::ALL.to_vec()), max, min);
    prop::option::weighted(
        0.9,
        of.prop_map(|(policy, scope, memory_max_bytes, memory_min_bytes)| NamespaceConfig {
            scope,
            policy,
            memory_max_bytes,
            memory_min_bytes,
            ..NamespaceConfig::default()
        }),
    )
}

fn id() -> impl Strategy<Value = Id> {
    let key = prop_oneof![
        8 => (0u16..400).prop_map(|n| n.to_be_bytes().to_vec()),
        1 => (0u16..20, 200usize..400).prop_map(|(n, length)| [vec![7; length], n.to_be_bytes().to_vec()].concat()),
    ];
    (0u16..2, key)
}

fn op() -> impl Strategy<Value = Op> {
    let ttl = prop::option::weighted(0.4, prop_oneof![1u64..40, Just(1 << 50)]);
    let bytes = prop_oneof![6 => 0usize..300, 2 => 0usize..3000, 1 => 0usize..40_000];
    prop_oneof![
        40 => (id(), bytes, ttl.clone()).prop_map(|(id, bytes, ttl_ms)| Op::Set { id, bytes, ttl_ms }),
        10 => (id(), prop_oneof![0usize..1000, Just(1000)], prop_oneof![0usize..300, 0usize..9000])
            .prop_map(|(id, at, bytes)| Op::Splice { id, at, bytes }),
        15 => id().prop_map(|id| Op::Get { id }),
        2 => id().prop_map(|id| Op::Touch { id }),
        5 => id().prop_map(|id| Op::Remove { id }),
        5 => (id(), ttl).prop_map(|(id, ttl_ms)| Op::SetExpiry { id, ttl_ms }),
        3 => (0u64..2000).prop_map(|ms| Op::Advance { ms }),
        2 => (0usize..8, prop_oneof![1usize..50, Just(usize::MAX)]).prop_map(|(stripe, max)| Op::Expire { stripe, max }),
        1 => (0usize..50).prop_map(|max| Op::Trim { max }),
        1 => (0..SLOTS).prop_map(|slot| Op::ClearSlot { slot }),
        1 => prop::collection::vec(config(), 0..4).prop_map(|configs| Op::Configure { configs }),
        1 => (1u8..5).prop_map(|modulus| Op::Reclassify { modulus }),
    ]
}

/// Generates an operation, and only rarely a clear, which would otherwise keep the engine empty.
fn op_or_clear() -> impl Strategy<Value = Op> {
    prop_oneof![200 => op(), 1 => (0u16..2).prop_map(|database| Op::ClearDatabase { database }), 1 => Just(Op::Clear)]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: sized(10, 60),
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    })]

    #[test]
    fn nothing_is_lost_with_ample_memory(policy in prop::sample::select(Policy::ALL.to_vec()), ops in prop::collection::vec(op_or_clear(), 1..400)) {
        run(64 << 20, policy, &ops, true);
    }

    #[test]
    fn values_and_counts_stay_correct_under_pressure(
        policy in prop::sample::select(Policy::ALL.to_vec()),
        ops in prop::collection::vec(op_or_clear(), 1..800),
    ) {
        run(1 << 20, policy, &ops, false);
    }

    #[test]
    #[cfg(feature = "volume")]
    fn larger_kernel_pages_preserve_entries(
        page_bytes in prop::sample::select(vec![16 << 10, 64 << 10]),
        policy in prop::sample::select(Policy::ALL.to_vec()),
        ops in prop::collection::vec(op_or_clear(), 1..800),
    ) {
        run_with_pages(page_bytes, 2 << 20, policy, &ops, false);
    }
}
