//! The kinds of listener through which requests reach a node.

/// The listener on which a request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    /// The gateway port, for standalone Redis clients. This node serves keys of the whole cluster.
    Gateway,
    /// The cluster port, for cluster-aware clients. This node serves only its own keys.
    Cluster,
    /// The memcached port. This node serves keys of the whole cluster.
    Memcached,
    /// The peer port, for requests forwarded by another node's gateway. This node serves only its own keys and never
    /// forwards the request again.
    Peer,
}

impl ListenerKind {
    /// Returns the listener's name as used in the node's settings.
    pub fn name(self) -> &'static str {
        match self {
            ListenerKind::Gateway => "gateway",
            ListenerKind::Cluster => "cluster",
            ListenerKind::Memcached => "memcached",
            ListenerKind::Peer => "peers",
        }
    }
}
