//! The cluster's `failure-timeout` and every failure-detection limit that derives from it.
//!
//! The failure timeout is the length of a node's lease. It is fixed at `cluster init`, because the leader and the lease
//! holder must agree on it: a leader that assumed a shorter lease would promote a replica while the primary still
//! serves. All other limits scale linearly with it, so the relations between them hold for every value. The table
//! below gives each limit at the default of 1.5 s.
//!
//! A limit belongs in the table if exceeding it means that a peer or thread is treated as failed. These do not scale:
//!
//! - heartbeat, poll and retransmission intervals;
//! - waits that a healthy cluster incurs, such as the first election after a start;
//! - the limits of a graceful shutdown, which must fit into the service manager's grace period;
//! - grace periods that start once a node is already marked down, such as `rebuild-after`;
//! - limits on clients.

use crate::size::{format_duration_ms, parse_duration_ms};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// The time a node may be unresponsive before it loses its partitions. Serialised as milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u64", into = "u64")]
pub struct FailureTimeout {
    millis: u64,
}

/// Defines one method per limit, given its value in milliseconds at the default failure timeout.
macro_rules! limits {
    ($($(#[$doc:meta])* $name:ident = $millis:literal,)*) => {
        impl FailureTimeout {
            $(
                $(#[$doc])*
                pub const fn $name(self) -> Duration {
                    Duration::from_micros($millis * 1000 * self.millis / Self::DEFAULT.millis)
                }
            )*
        }

        #[cfg(test)]
        const LIMITS: &[(&str, fn(FailureTimeout) -> Duration, u64)] =
            &[$((stringify!($name), FailureTimeout::$name, $millis)),*];
    };
}

limits! {
    // Leases.

    /// Returns the length of a lease. At the default, it survives seven lost heartbeats in a row.
    lease = 1500,
    /// Returns how long a heartbeat waits for its reply, including the time to connect.
    heartbeat_reply = 1000,
    /// Returns how long the leader waits for a quorum to confirm its leadership.
    leader_confirmation = 1000,
    /// Returns how long after a confirmation the leader may expire leases. This is less than the remaining lease of a
    /// healthy node, so a leader that is cut off expires none.
    leader_authority = 1000,
    /// Returns how long a new leader listens before it expires leases. An election can outlast a lease, and a node
    /// that had no leader to send heartbeats to has not failed.
    new_leader_grace = 400,
    /// Returns how long the leader waits for a node's registration or expiry to commit.
    membership_proposal = 500,

    // The watchdog.

    /// Returns how long a worker thread may stall before the node stops renewing its lease.
    worker_stall = 500,
    /// Returns how long a worker thread may stall before `/healthz` fails.
    worker_hang = 2000,
    /// Returns how long any other thread may stall before the node stops renewing its lease and `/healthz` fails.
    /// These threads run at a lower priority, and no client request waits for them.
    thread_hang = 5000,

    // Raft election and replication timeouts.

    /// Returns how long a voter rejects pre-votes after its last contact with the leader. It starts an election of its
    /// own after 1.6 to 2 times as long, which is within one lease.
    raft_leader_stickiness = 700,
    /// Returns the timeout of a pre-vote request.
    raft_pre_vote = 200,
    /// Returns the timeout of an append. No heartbeat is sent to a member while an append is in flight, so two must
    /// fit before that member starts an election.
    raft_append = 500,
    /// Returns how long a leader may lack a quorum, or a follower a leader, before it reports the loss.
    raft_silence = 1500,
    /// Returns the timeout for sending a Raft snapshot.
    raft_snapshot = 10_000,
    /// Returns how long a change of the Raft membership may take.
    raft_membership_change = 10_000,
    /// Returns how long a voter's log may be silent before another node replaces it as a voter.
    silent_voter = 10_000,
    /// Returns how long a removed node keeps receiving the log, from which it learns of its removal. This exceeds
    /// [`Self::raft_silence`].
    removal_notice = 3000,
    /// Returns the upper bound of [`Self::removal_notice`] for a node that is still catching up.
    removal_notice_max = 30_000,
    /// Returns how long a metadata change may take to commit, including an election.
    proposal = 5000,
    /// Returns how long a node may take to apply a committed metadata change.
    apply = 2000,
    /// Returns how long a client's change of users, settings or functions waits to be applied locally.
    client_change = 5000,

    // The data path.

    /// Returns how long a replica may leave writes unacknowledged before it is dropped from the in-sync set.
    silent_replica = 300,
    /// Returns how long a reply waits for the in-sync replicas before the client gets `-TIMEOUT`.
    write_confirmation = 5000,
    /// Returns how long a forwarded request waits for its reply.
    forward = 2000,
    /// Returns how long a gateway retries a request that is safe to retry. This outlasts a failover.
    gateway_retry = 4500,
    /// Returns how long an invalidation waits for all nodes. This outlasts the expiry of a failed node.
    invalidation = 4000,
    /// Returns how long a node waits for the invalidations that it missed before it queries all nodes again.
    invalidation_catch_up = 2000,
    /// Returns how long a node serves eventual reads after its lease has expired. This outlasts a Raft election.
    isolated_reads = 3000,

    // Peer connections.

    /// Returns the timeout of a TCP connect.
    connect = 500,
    /// Returns the timeout of each step that identifies a peer: the TLS handshake, the hello and the identity.
    handshake = 2000,
    /// Returns how long a peer may take to confirm that it is the node being dialled.
    welcome = 1000,
    /// Returns how long the sender on a replication link may take to identify itself.
    replication_hello = 500,
    /// Returns how long sent bytes may stay unacknowledged before the connection closes (`TCP_USER_TIMEOUT`).
    tcp_user_timeout = 3000,

    // Control requests between nodes.

    /// Returns the timeout of a metadata poll by a node whose own log has stopped.
    metadata_poll = 300,
    /// Returns how long the leader may take to report the latency impact of an operation.
    operation_stats = 500,
    /// Returns how long a node may take to report its status.
    status = 800,
    /// Returns the timeout of a request that a peer serves from memory.
    quick_request = 1000,
    /// Returns the timeout of a request that involves key generation or a single proposal.
    request = 2000,
    /// Returns the timeout of a usage query, which may scan many entries.
    usage_query = 3000,
    /// Returns the timeout of a request that writes to the peer's disk.
    disk_request = 5000,
    /// Returns how long a node may take to become leader in `cluster recover`.
    recovery = 10_000,
    /// Returns how long forming the cluster, or enrolling a node with a join token, may take.
    bootstrap = 15_000,
    /// Returns how long `cluster failover` may take to switch a node's partitions over.
    switchover = 20_000,
}

impl FailureTimeout {
    /// The default, which is also the minimum: the intervals that do not scale are tuned for it.
    pub const DEFAULT: FailureTimeout = FailureTimeout { millis: 1500 };

    /// The maximum. Clients of a failed node may wait three times as long for an error.
    pub const MAX: FailureTimeout = FailureTimeout { millis: 60_000 };

    /// Returns `true` for the default, which is never written to the wire or to disk.
    pub fn is_default(&self) -> bool {
        *self == Self::DEFAULT
    }

    /// Scales a duration that was chosen for the default failure timeout.
    pub fn scale(self, at_default: Duration) -> Duration {
        // Both values are at most `MAX`, so they fit.
        at_default.saturating_mul(self.millis as u32) / Self::DEFAULT.millis as u32
    }
}

impl Default for FailureTimeout {
    fn default() -> FailureTimeout {
        FailureTimeout::DEFAULT
    }
}

/// The error for a failure timeout outside the allowed range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("failure-timeout must be between {} and {}", FailureTimeout::DEFAULT, FailureTimeout::MAX)]
pub struct OutOfRange;

impl TryFrom<u64> for FailureTimeout {
    type Error = OutOfRange;

    fn try_from(millis: u64) -> Result<FailureTimeout, OutOfRange> {
        let timeout = FailureTimeout { millis };
        (Self::DEFAULT..=Self::MAX).contains(&timeout).then_some(timeout).ok_or(OutOfRange)
    }
}

impl From<FailureTimeout> for u64 {
    fn from(timeout: FailureTimeout) -> u64 {
        timeout.millis
    }
}

impl FromStr for FailureTimeout {
    type Err = String;

    fn from_str(text: &str) -> Result<FailureTimeout, String> {
        FailureTimeout::try_from(parse_duration_ms(text)?).map_err(|error| error.to_string())
    }
}

impl fmt::Display for FailureTimeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `format_duration_ms` drops fractions of a second.
        match self.millis % 1000 {
            0 => f.write_str(&format_duration_ms(self.millis)),
            _ => write!(f, "{}ms", self.millis),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timeout(text: &str) -> FailureTimeout {
        text.parse().expect("in range")
    }

    #[test]
    fn limits_scale_linearly_from_their_defaults() {
        for (name, limit, millis) in LIMITS {
            let at_default = Duration::from_millis(*millis);
            assert_eq!(limit(FailureTimeout::DEFAULT), at_default, "{name}");
            assert_eq!(limit(timeout("15s")), at_default * 10, "{name}");
            assert_eq!(limit(FailureTimeout::MAX), FailureTimeout::MAX.scale(at_default), "{name}");
        }
    }

    #[test]
    fn relations_between_limits_hold_for_every_value() {
        for millis in 1500..=60_000 {
            let t = FailureTimeout::try_from(millis).expect("in range");
            assert_eq!(t.lease(), Duration::from_millis(millis));
            assert!(t.leader_authority() + t.new_leader_grace() < t.lease(), "{t}");
            assert!(t.raft_leader_stickiness() * 2 < t.lease(), "{t}");
            assert!(t.raft_append() < t.raft_leader_stickiness(), "{t}");
            assert!(t.raft_silence() < t.removal_notice(), "{t}");
            let failover = t.worker_stall() + t.lease() + t.new_leader_grace() + t.membership_proposal();
            for wait in [t.gateway_retry(), t.invalidation(), t.write_confirmation(), t.proposal()] {
                assert!(failover < wait, "{t}");
            }
        }
    }

    #[test]
    fn values_out_of_range_are_rejected() {
        for text in ["0", "1499ms", "60001ms", "1h"] {
            let expected = "failure-timeout must be between 1500ms and 1m";
            assert_eq!(text.parse::<FailureTimeout>(), Err(expected.into()), "{text}");
        }
        assert!(serde_json::from_str::<FailureTimeout>("100").is_err());
    }

    #[test]
    fn text_and_json_round_trip() {
        for (text, json) in [("1500ms", "1500"), ("2001ms", "2001"), ("15s", "15000"), ("1m", "60000")] {
            assert_eq!(timeout(text).to_string(), text);
            assert_eq!(serde_json::to_string(&timeout(text)).expect("a number"), json);
            assert_eq!(serde_json::from_str::<FailureTimeout>(json).expect("in range"), timeout(text));
        }
    }
}
