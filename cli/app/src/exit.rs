//! The CLI's exit codes. The code, `dcache help exit-codes` and the man page all use this table.

/// A process exit code. The discriminant is the numeric code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The command succeeded, or there was nothing to do.
    Ok = 0,
    /// A failure that has no more specific code.
    Failed = 1,
    /// A flag or argument is invalid, or a required prompt was not possible.
    Usage = 2,
    /// The key or other named object does not exist.
    NotFound = 3,
    /// No endpoint responded, or the key's slot is not being served.
    Unreachable = 4,
    /// A request timed out or a change was not confirmed. The outcome may be unknown.
    Timeout = 5,
    /// Authentication failed or permission was denied.
    Auth = 6,
    /// A precondition was not met.
    Conflict = 7,
    /// A health or integrity check found a problem.
    Unhealthy = 8,
    /// The command failed for some nodes or keys and succeeded for the rest.
    Partial = 9,
    /// `--exit-code` was given and there are changes to make.
    Changes = 10,
    /// The user declined a confirmation prompt.
    Declined = 11,
    /// The node is out of memory, or the value is too large.
    Limit = 12,
    /// The versions of the client and a node, or of two nodes, are incompatible.
    Version = 13,
    /// An internal error, such as a panic.
    Bug = 70,
    /// The command was interrupted by SIGINT.
    Interrupted = 130,
    /// The reader of stdout closed the pipe.
    ClosedPipe = 141,
    /// The command was terminated by SIGTERM or SIGHUP.
    Terminated = 143,
}

impl Exit {
    /// All exit codes, in numeric order.
    pub const ALL: [Exit; 18] = [
        Exit::Ok,
        Exit::Failed,
        Exit::Usage,
        Exit::NotFound,
        Exit::Unreachable,
        Exit::Timeout,
        Exit::Auth,
        Exit::Conflict,
        Exit::Unhealthy,
        Exit::Partial,
        Exit::Changes,
        Exit::Declined,
        Exit::Limit,
        Exit::Version,
        Exit::Bug,
        Exit::Interrupted,
        Exit::ClosedPipe,
        Exit::Terminated,
    ];

    /// Returns the numeric exit code.
    pub fn code(self) -> u8 {
        self as u8
    }

    /// Returns the stable, machine-readable name of the code, such as `NOT_FOUND`.
    pub fn name(self) -> &'static str {
        match self {
            Exit::Ok => "OK",
            Exit::Failed => "FAILED",
            Exit::Usage => "USAGE",
            Exit::NotFound => "NOT_FOUND",
            Exit::Unreachable => "UNREACHABLE",
            Exit::Timeout => "TIMEOUT",
            Exit::Auth => "AUTH",
            Exit::Conflict => "CONFLICT",
            Exit::Unhealthy => "UNHEALTHY",
            Exit::Partial => "PARTIAL",
            Exit::Changes => "CHANGES",
            Exit::Declined => "DECLINED",
            Exit::Limit => "LIMIT",
            Exit::Version => "VERSION",
            Exit::Bug => "BUG",
            Exit::Interrupted => "INTERRUPTED",
            Exit::ClosedPipe => "CLOSED_PIPE",
            Exit::Terminated => "TERMINATED",
        }
    }

    /// Returns the description that `dcache help exit-codes` shows for the code.
    pub fn meaning(self) -> &'static str {
        match self {
            Exit::Ok => "success, or nothing to do",
            Exit::Failed => "a failure that has no more specific code",
            Exit::Usage => "invalid flag or argument, or a prompt was needed with --no-input or without a terminal",
            Exit::NotFound => "the key, node, operation, namespace, context or local cluster does not exist",
            Exit::Unreachable => "no endpoint responded, or the node that serves the key's slot is down",
            Exit::Timeout => {
                "a request timed out or a change was not confirmed; the message states whether the outcome is unknown"
            }
            Exit::Auth => "authentication failed or permission denied",
            Exit::Conflict => {
                "a precondition failed: --if-absent, a cluster initialized with different settings, a \
                     stale plan, or another operation in progress"
            }
            Exit::Unhealthy => {
                "status --check found a critical problem, a missing replica, an unreachable node or an unfinished operation; with --strict, any warning"
            }
            Exit::Partial => "some nodes or keys failed and the rest succeeded",
            Exit::Changes => "--exit-code with --dry-run or --plan: there are changes to make",
            Exit::Declined => "the user declined a confirmation prompt",
            Exit::Limit => "out of memory, or the value is too large for the node",
            Exit::Version => "the versions of the client and a node, or of two nodes, are incompatible",
            Exit::Bug => "a bug in dcache; the message gives the path of a crash report",
            Exit::Interrupted => "interrupted by SIGINT (Ctrl-C), as reported by the shell",
            Exit::ClosedPipe => "the output pipe was closed; no error is printed",
            Exit::Terminated => "terminated by SIGTERM, as reported by the shell",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_unique_and_sorted() {
        let codes: Vec<u8> = Exit::ALL.iter().map(|exit| exit.code()).collect();
        assert_eq!(codes, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 70, 130, 141, 143]);
        let mut names: Vec<&str> = Exit::ALL.iter().map(|exit| exit.name()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), Exit::ALL.len());
    }
}
