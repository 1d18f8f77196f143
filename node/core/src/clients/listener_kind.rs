//! The ways by which requests come to a node.

/// How a request reached this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    /// A plain client: this node answers for the whole cluster.
    Gateway,
    /// A cluster-aware client: this node answers for itself.
    Cluster,
    /// A client that speaks memcached's protocol: this node answers for the whole cluster.
    Memcached,
    /// Another node's gateway forwarded it: this node answers for itself and nothing is forwarded again.
    Peer,
}

impl ListenerKind {
    /// As the node's settings name it.
    pub fn name(self) -> &'static str {
        match self {
            ListenerKind::Gateway => "gateway",
            ListenerKind::Cluster => "cluster",
            ListenerKind::Memcached => "memcached",
            ListenerKind::Peer => "peers",
        }
    }
}
