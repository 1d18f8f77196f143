//! The dashboard's screens, in tab order.

use crate::table::Pane;

/// A screen of the dashboard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Screen {
    /// Cluster-wide metrics, nodes, findings and recent events.
    #[default]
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
    /// Traffic, evictions and memory by namespace.
    Namespaces,
    /// The key browser.
    Browser,
    /// Traffic by client, and the open connections.
    Clients,
    /// Slow and large requests.
    Slowlog,
    /// The log lines of all nodes.
    Logs,
}

impl Screen {
    /// Each screen with the key that opens it.
    pub(crate) const ALL: [(char, Screen); 13] = [
        ('1', Screen::Overview),
        ('2', Screen::Nodes),
        ('3', Screen::Slots),
        ('4', Screen::Replication),
        ('5', Screen::Rebalance),
        ('6', Screen::Keys),
        ('7', Screen::Events),
        ('8', Screen::Curve),
        ('9', Screen::Namespaces),
        ('0', Screen::Browser),
        ('C', Screen::Clients),
        ('W', Screen::Slowlog),
        ('L', Screen::Logs),
    ];

    /// Returns the title of the screen's tab.
    pub(crate) fn title(self) -> String {
        format!("{self:?}")
    }

    /// Returns the screen's tables. The first has the focus initially.
    pub(crate) fn panes(self) -> &'static [Pane] {
        match self {
            Screen::Overview | Screen::Nodes => &[Pane::Nodes],
            Screen::Slots => &[Pane::Owners],
            Screen::Replication => &[Pane::Lag, Pane::Replicas, Pane::Failovers],
            Screen::Rebalance => &[Pane::Operations, Pane::Owners],
            Screen::Keys => &[Pane::Hot, Pane::Groups, Pane::Largest],
            Screen::Events => &[Pane::Events],
            Screen::Curve => &[],
            Screen::Namespaces => &[Pane::Namespaces],
            Screen::Browser => &[Pane::Browser],
            Screen::Clients => &[Pane::Clients, Pane::Connections],
            Screen::Slowlog => &[Pane::Slow, Pane::Large],
            Screen::Logs => &[Pane::Logs],
        }
    }

    /// Returns the screen that is `by` tabs to the right.
    pub(super) fn shifted(self, by: isize) -> Screen {
        Screen::ALL[(self as isize + by).rem_euclid(Screen::ALL.len() as isize) as usize].1
    }
}
