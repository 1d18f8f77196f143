//! The access to clusters and the command table, which the command line supplies to the dashboard.

use dcache_client::{Control, Data};
use std::pin::Pin;
use std::rc::Rc;

/// A pending connection to a gateway.
pub type Connecting = Pin<Box<dyn Future<Output = Result<Data, String>>>>;

/// A function that returns the cluster of a named context.
pub type OpenContext = Box<dyn Fn(&str) -> Result<Cluster, String>>;

/// A cluster, with the user's credentials for it.
#[derive(Clone)]
pub struct Cluster {
    /// The name shown in the header.
    pub context: String,
    /// Whether the context is protected. Its name is then shown in red, and changes are disabled.
    pub protected: bool,
    /// The control API client.
    pub control: Control,
    /// Connects to a gateway and logs in.
    pub connect: Rc<dyn Fn() -> Connecting>,
}

/// A Redis command that the `:` prompt knows.
#[derive(Clone, Debug)]
pub struct RedisCommand {
    /// The lowercase name, such as `get` or `config get`.
    pub name: String,
    /// The name and arguments, as in the manual.
    pub syntax: String,
    /// The command's effect.
    pub effect: Effect,
}

/// The effect of a Redis command, which decides how the prompt runs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The command changes nothing, and runs at once.
    Reads,
    /// The command may change something, and needs confirmation.
    Changes,
    /// The command blocks or changes the state of its connection, so the prompt refuses it.
    NeedsConnection,
}
