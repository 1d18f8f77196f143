//! The access that a command needs to its keys, for ACL checks.
//!
//! It is computed from the key spec flags at compile time, because every request from a restricted user is checked.

use super::{Command, KeySpec, string};
use dcache_protocol::resp::parse::Args;

/// The access that a command needs to the keys of one key spec.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Uses(u8);

/// Maximum number of key specs per command.
const SPECS_MAX: usize = 4;

/// The access needed for each of a command's key specs.
pub type KeyUses = [Uses; SPECS_MAX];

pub(super) const NO_USES: KeyUses = [Uses(0); SPECS_MAX];

impl Uses {
    const READS: Uses = Uses(1 << 0);
    const WRITES: Uses = Uses(1 << 1);
    /// The argument has a key spec but is not a key. This applies to shard channels.
    const NO_KEY: Uses = Uses(1 << 2);
    /// The access depends on the request's options.
    const VARIES: Uses = Uses(1 << 3);

    const fn has(self, other: Uses) -> bool {
        self.0 & other.0 != 0
    }

    pub fn reads(self) -> bool {
        self.has(Uses::READS)
    }

    pub fn writes(self) -> bool {
        self.has(Uses::WRITES)
    }

    pub fn is_no_key(self) -> bool {
        self.has(Uses::NO_KEY)
    }

    const fn of_flag(flag: &str) -> Uses {
        match flag.as_bytes() {
            b"access" => Uses::READS,
            b"update" | b"insert" | b"delete" => Uses::WRITES,
            b"not_key" => Uses::NO_KEY,
            b"variable_flags" => Uses::VARIES,
            _ => Uses(0),
        }
    }

    const fn of_flags(flags: &[&str]) -> Uses {
        let mut uses = 0;
        let mut at = 0;
        while at < flags.len() {
            uses |= Uses::of_flag(flags[at]).0;
            at += 1;
        }
        Uses(uses)
    }
}

pub(super) const fn of_specs(specs: &[KeySpec]) -> KeyUses {
    let mut uses = NO_USES;
    let mut at = 0;
    while at < specs.len() {
        uses[at] = Uses::of_flags(specs[at].flags);
        at += 1;
    }
    uses
}

impl Command {
    /// Returns the command's key specs, each with the access that this request needs to its keys.
    #[inline]
    pub fn key_uses(&'static self, args: Args<'_>) -> impl Iterator<Item = (&'static KeySpec, Uses)> {
        self.keys.iter().zip(self.uses).map(move |(spec, uses)| match uses.has(Uses::VARIES) {
            false => (spec, uses),
            // Fast path: a `SET` without options never reads its key.
            true if args.len() == 3 && self.name == "set" => (spec, Uses::WRITES),
            true => (spec, Uses::of_flags(actual_flags(self, spec, args))),
        })
    }
}

/// Returns the flags of `spec` that apply to this particular request. `SET` and `DELEX` read their key only to return
/// or compare its value, and `BITFIELD` writes only with `SET` or `INCRBY`.
pub fn actual_flags(command: &Command, spec: &KeySpec, request: Args<'_>) -> &'static [&'static str] {
    if !spec.flags.contains(&"variable_flags") {
        return spec.flags;
    }
    let reads = |arg: &[u8]| arg.eq_ignore_ascii_case(b"get") || string::is_comparison(arg);
    let writes = |arg: &[u8]| arg.eq_ignore_ascii_case(b"set") || arg.eq_ignore_ascii_case(b"incrby");
    match command.name {
        "bitfield" if !request.iter().skip(2).any(writes) => &["RO", "access"],
        "set" if !request.iter().skip(3).any(reads) => &["OW", "update"],
        "delex" if request.get(2).is_some_and(string::is_comparison) => &["RW", "access", "delete"],
        "delex" => &["RM", "delete"],
        _ => &["RW", "access", "update"],
    }
}
