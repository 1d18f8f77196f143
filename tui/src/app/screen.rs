//! The dashboard's screens, in tab order.

/// A screen of the dashboard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Screen {
    /// Cluster-wide metrics, nodes, findings and recent events.
    Overview,
    /// The node table, or the details of one node.
    Nodes,
    /// The heat map of partitions.
    Slots,
    /// Replication lag and replica counts.
    Replication,
    /// The current and recent operations.
    Rebalance,
    /// Hot keys, large keys and key groups.
    Keys,
    /// The event log.
    Events,
    /// The estimated miss ratio at other memory sizes.
    Curve,
}

impl Screen {
    /// All screens, in tab order.
    pub const ALL: [Screen; 8] = [
        Screen::Overview,
        Screen::Nodes,
        Screen::Slots,
        Screen::Replication,
        Screen::Rebalance,
        Screen::Keys,
        Screen::Events,
        Screen::Curve,
    ];

    /// Returns the title of the screen's tab.
    pub fn title(self) -> &'static str {
        match self {
            Screen::Overview => "Overview",
            Screen::Nodes => "Nodes",
            Screen::Slots => "Slots",
            Screen::Replication => "Replication",
            Screen::Rebalance => "Rebalance",
            Screen::Keys => "Keys",
            Screen::Events => "Events",
            Screen::Curve => "Curve",
        }
    }

    /// Returns the abbreviated title for narrow terminals.
    pub fn short_title(self) -> &'static str {
        match self {
            Screen::Overview => "Over",
            Screen::Replication => "Repl",
            Screen::Rebalance => "Rebal",
            other => other.title(),
        }
    }

    pub(super) fn next(self) -> Screen {
        match self {
            Screen::Overview => Screen::Nodes,
            Screen::Nodes => Screen::Slots,
            Screen::Slots => Screen::Replication,
            Screen::Replication => Screen::Rebalance,
            Screen::Rebalance => Screen::Keys,
            Screen::Keys => Screen::Events,
            Screen::Events => Screen::Curve,
            Screen::Curve => Screen::Overview,
        }
    }
}
