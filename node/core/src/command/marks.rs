//! What the node asks of a command beside what `COMMAND INFO` tells of it. A mark stands in the command's row, so that nothing else has
//! to know commands by their names.

/// A set of marks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks(u32);

impl Marks {
    pub const NONE: Marks = Marks(0);
    /// EXEC: runs what its client queued, and ends the transaction whatever it is answered.
    pub const EXEC: Marks = Marks(1 << 0);
    /// Runs at once although its client queues a transaction.
    pub const AT_ONCE: Marks = Marks(1 << 1);
    /// About its client's transaction alone: nobody else can tell when it ran.
    pub const TRANSACTION: Marks = Marks(1 << 2);
    /// Cannot be part of a transaction.
    pub const NOT_QUEUED: Marks = Marks(1 << 3);
    /// SELECT: sets the database of the requests behind it.
    pub const SELECT: Marks = Marks(1 << 4);
    /// About all keys of its client's database.
    pub const OF_DATABASE: Marks = Marks(1 << 5);
    /// May read keys that follow from a pattern.
    pub const BY_PATTERN: Marks = Marks(1 << 6);
    /// Writes two keys, one of them as the other was.
    pub const RENAMES: Marks = Marks(1 << 7);
    /// Runs a function, not a script.
    pub const FUNCTION: Marks = Marks(1 << 8);
    /// Names a script by the digest of its text.
    pub const BY_DIGEST: Marks = Marks(1 << 9);
    /// Others than the client see something of it though it writes no key: Redis replicates it.
    pub const PASSED_ON: Marks = Marks(1 << 10);
    /// Publishes a message or tells of subscribers, which a script may do too.
    pub const MESSAGES: Marks = Marks(1 << 11);
    /// Not shown to clients that MONITOR.
    pub const HIDDEN: Marks = Marks(1 << 12);
    /// Runs while clients are paused: it ends the pause.
    pub const ENDS_PAUSE: Marks = Marks(1 << 13);
    /// Changes something for others: a line in the audit log.
    pub const AUDITED: Marks = Marks(1 << 14);

    /// INVALIDATE: what it says holds on all nodes before anything later of its client runs.
    pub const INVALIDATES: Marks = Marks(1 << 15);
    /// The key that it writes has the tags which its first key had.
    pub const KEEPS_TAGS: Marks = Marks(1 << 16);
    /// `SET … TAGSOF`: of the keys behind the first it needs only the tags.
    pub const TAGS_OF_PARTS: Marks = Marks(1 << 17);
    /// About the tags of its key, which nodes of the release before do not know.
    pub const OF_TAGS: Marks = Marks(1 << 18);

    pub const fn or(self, other: Marks) -> Marks {
        Marks(self.0 | other.0)
    }

    pub const fn has(self, other: Marks) -> bool {
        self.0 & other.0 == other.0
    }
}
