//! Command properties that the node needs internally and that `COMMAND INFO` does not report.
//!
//! They are stored in the command's entry in the command table, so that other code does not have to recognize commands
//! by name.

/// A set of internal command flags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InternalFlags(u32);

impl InternalFlags {
    /// The empty set.
    pub const NONE: InternalFlags = InternalFlags(0);
    /// The command is `EXEC`: it runs the client's queued requests and ends the transaction, whatever the reply.
    pub const EXEC: InternalFlags = InternalFlags(1 << 0);
    /// The command runs immediately inside `MULTI` instead of being queued.
    pub const NEVER_QUEUED: InternalFlags = InternalFlags(1 << 1);
    /// The command only affects its client's transaction state, so other clients cannot observe when it runs.
    pub const TRANSACTION: InternalFlags = InternalFlags(1 << 2);
    /// The command is not allowed inside a transaction.
    pub const NOT_QUEUED: InternalFlags = InternalFlags(1 << 3);
    /// The command is `SELECT`: it sets the database for subsequent requests.
    pub const SELECT: InternalFlags = InternalFlags(1 << 4);
    /// The command applies to all keys in the client's database.
    pub const OF_DATABASE: InternalFlags = InternalFlags(1 << 5);
    /// The command may read keys derived from a pattern, as `SORT` does with `BY` and `GET`.
    pub const BY_PATTERN: InternalFlags = InternalFlags(1 << 6);
    /// The command renames a key, so it writes both the source and the destination.
    pub const RENAMES: InternalFlags = InternalFlags(1 << 7);
    /// The command calls a library function instead of a script.
    pub const FUNCTION: InternalFlags = InternalFlags(1 << 8);
    /// The command identifies a script by its SHA-1 digest.
    pub const BY_DIGEST: InternalFlags = InternalFlags(1 << 9);
    /// The command has side effects although it is not a write command, like `PUBLISH`. Redis replicates such commands.
    /// Read-only scripts may not call them, and `CLIENT PAUSE WRITE` delays them.
    pub const PASSED_ON: InternalFlags = InternalFlags(1 << 10);
    /// The command publishes a message or inspects subscriptions. Scripts may call it, unlike other broadcast commands.
    pub const MESSAGES: InternalFlags = InternalFlags(1 << 11);
    /// The command is not shown to `MONITOR` clients.
    pub const HIDDEN: InternalFlags = InternalFlags(1 << 12);
    /// The command ends a client pause, so it must run while clients are paused.
    pub const ENDS_PAUSE: InternalFlags = InternalFlags(1 << 13);
    /// The command affects other clients and is recorded in the audit log.
    pub const AUDITED: InternalFlags = InternalFlags(1 << 14);

    /// The command is `INVALIDATE`: it must take effect on all nodes before the client's next request runs.
    pub const INVALIDATES: InternalFlags = InternalFlags(1 << 15);
    /// The key that the command writes receives the tags of the request's first key.
    pub const KEEPS_TAGS: InternalFlags = InternalFlags(1 << 16);
    /// The command is `SET … TAGSOF`. For every key after the first, the gateway fetches only the tags, not the value.
    pub const TAGS_OF_PARTS: InternalFlags = InternalFlags(1 << 17);
    /// The command reveals keys of all namespaces, so it is denied to users that are restricted to some of them.
    pub const REVEALS_ALL_KEYS: InternalFlags = InternalFlags(1 << 18);
    /// The command discards the partition files, so its reply waits for the disk.
    pub const FLUSHES: InternalFlags = InternalFlags(1 << 19);
    /// The command scans a collection. It runs only on the primary, because each change of node restarts the scan.
    pub const SCANS_COLLECTION: InternalFlags = InternalFlags(1 << 20);
    /// The command freezes the keys of all databases, so it must hold every slot of the cluster at one instant.
    pub const FREEZES: InternalFlags = InternalFlags(1 << 21);

    /// Returns the union of the two sets.
    pub const fn or(self, other: InternalFlags) -> InternalFlags {
        InternalFlags(self.0 | other.0)
    }

    /// Returns `true` if every flag in `other` is set.
    pub const fn has(self, other: InternalFlags) -> bool {
        self.0 & other.0 == other.0
    }
}
