//! What the node asks of a command beside what `COMMAND INFO` tells of it. A mark stands in the command's row, so that nothing else has
//! to know commands by their names.

/// A set of marks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InternalFlags(u32);

impl InternalFlags {
    pub const NONE: InternalFlags = InternalFlags(0);
    /// EXEC: runs what its client queued, and ends the transaction whatever it is answered.
    pub const EXEC: InternalFlags = InternalFlags(1 << 0);
    /// Runs at once although its client queues a transaction.
    pub const NEVER_QUEUED: InternalFlags = InternalFlags(1 << 1);
    /// About its client's transaction alone: nobody else can tell when it ran.
    pub const TRANSACTION: InternalFlags = InternalFlags(1 << 2);
    /// Cannot be part of a transaction.
    pub const NOT_QUEUED: InternalFlags = InternalFlags(1 << 3);
    /// SELECT: sets the database of the requests behind it.
    pub const SELECT: InternalFlags = InternalFlags(1 << 4);
    /// About all keys of its client's database.
    pub const OF_DATABASE: InternalFlags = InternalFlags(1 << 5);
    /// May read keys that follow from a pattern.
    pub const BY_PATTERN: InternalFlags = InternalFlags(1 << 6);
    /// Writes two keys, one of them as the other was.
    pub const RENAMES: InternalFlags = InternalFlags(1 << 7);
    /// Runs a function, not a script.
    pub const FUNCTION: InternalFlags = InternalFlags(1 << 8);
    /// Names a script by the digest of its text.
    pub const BY_DIGEST: InternalFlags = InternalFlags(1 << 9);
    /// Others than the client see something of it though it writes no key: Redis replicates it.
    pub const PASSED_ON: InternalFlags = InternalFlags(1 << 10);
    /// Publishes a message or tells of subscribers, which a script may do too.
    pub const MESSAGES: InternalFlags = InternalFlags(1 << 11);
    /// Not shown to clients that MONITOR.
    pub const HIDDEN: InternalFlags = InternalFlags(1 << 12);
    /// Runs while clients are paused: it ends the pause.
    pub const ENDS_PAUSE: InternalFlags = InternalFlags(1 << 13);
    /// Changes something for others: a line in the audit log.
    pub const AUDITED: InternalFlags = InternalFlags(1 << 14);

    /// INVALIDATE: what it says holds on all nodes before anything later of its client runs.
    pub const INVALIDATES: InternalFlags = InternalFlags(1 << 15);
    /// The key that it writes has the tags which its first key had.
    pub const KEEPS_TAGS: InternalFlags = InternalFlags(1 << 16);
    /// `SET … TAGSOF`: of the keys behind the first it needs only the tags.
    pub const TAGS_OF_PARTS: InternalFlags = InternalFlags(1 << 17);
    /// About the tags of its key, which nodes of the release before do not know.
    pub const OF_TAGS: InternalFlags = InternalFlags(1 << 18);

    pub const fn or(self, other: InternalFlags) -> InternalFlags {
        InternalFlags(self.0 | other.0)
    }

    pub const fn has(self, other: InternalFlags) -> bool {
        self.0 & other.0 == other.0
    }
}
