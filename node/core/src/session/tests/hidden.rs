//! Tests of strong reads while tagged values are hidden because the node has no lease.
//!
//! A strong read must never report a hidden value as a miss, no matter when the lease expires or is renewed.

use super::held::primary;
use crate::command;
use crate::node::Node;
use crate::replication::guard::StrongKeys;
use crate::tests::fixture::{self, pass};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::{Limits, Parser};
use std::time::Duration;

/// Simulates a `GET` and returns whether tagged values were visible, or the error that it got. `meanwhile` runs between
/// the start of the request and its read.
fn read(node: &Node, meanwhile: impl FnOnce()) -> Result<bool, WireError> {
    let (input, mut parser) = (b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n", Parser::new(Limits::default()));
    parser.parse(input).expect("a request");
    let (args, view) = (parser.args(input), node.view());
    let command = command::find(args).expect("a command");
    let request = node.replicator().guard(&view, node.now(), command, args, 0, None);
    let mut begun = StrongKeys::default();
    request.begin(&mut begun)?;
    meanwhile();
    let is_shown = !node.engine().invalidations().hides();
    request.end(&begun, Ok(()), 0..0, &mut Vec::new()).map(|()| is_shown)
}

#[test]
fn lease_renewed_within_batch_shows_tagged_values() {
    let (node, _) = primary();
    pass(Duration::from_secs(3600));
    node.check_lease(node.now());
    assert_eq!(read(&node, || ()), Err(WireError::NoLease));
    fixture::lease(&node);
    assert_eq!(read(&node, || ()), Ok(true));
}

#[test]
fn read_is_retried_if_values_become_hidden() {
    let (node, _) = primary();
    let hide = || {
        pass(Duration::from_secs(3600));
        node.check_lease(node.now());
    };
    assert_eq!(read(&node, hide), Err(WireError::NotServing));
}

#[test]
fn stale_lease_check_does_not_unhide_values() {
    let (node, _) = primary();
    let before = node.now();
    pass(Duration::from_secs(3600));
    node.check_lease(node.now());
    node.check_lease(before);
    assert!(node.engine().invalidations().hides());
}
