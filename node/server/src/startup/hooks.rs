//! The parts of a start that the command line provides.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

/// Carries out an import, and returns a summary or the reason for its failure.
pub(super) type Importer = Box<dyn FnOnce(ImportRequest<'_>) -> Result<String, String> + Send>;

type KeyPredicate = dyn Fn(u16, &[u8]) -> bool + Send + Sync;

/// The callbacks of a starting node.
pub struct Hooks {
    /// Imports the dump of a Redis configuration.
    pub import: Importer,
    /// Called when the node starts to accept clients.
    pub on_accepting: fn(),
}

/// A file of Redis's that the node needs before it serves clients.
#[derive(Debug)]
pub struct ImportRequest<'a> {
    /// The RDB file, or the append-only file or its manifest.
    pub file: &'a Path,
    /// A connection to the node.
    pub connection: UnixStream,
    /// The keys to leave out, if any.
    pub is_excluded: Option<KeyFilter>,
}

/// A predicate on a database number and a key.
#[derive(Clone)]
pub struct KeyFilter(pub Arc<KeyPredicate>);

impl std::fmt::Debug for KeyFilter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("KeyFilter").finish_non_exhaustive()
    }
}
