//! The request that a script is making, assembled from Lua values without encoding them.

use super::BUFFER_BYTES_KEPT;
use dcache_protocol::resp::parse::{Args, Limits};
use dcache_protocol::resp::reply::{push_integer, write_double};
use std::ops::Range;

pub(in crate::script) const NO_ARGUMENT: &str = "ERR Please specify at least one argument for this redis lib call";

/// A Lua value that can be an argument of a command.
#[derive(Clone, Copy)]
pub(in crate::script) enum Argument<'a> {
    Bytes(&'a [u8]),
    Number(f64),
}

#[derive(Default)]
pub(super) struct ScriptRequest {
    bytes: Vec<u8>,
    ranges: Vec<Range<u32>>,
}

impl ScriptRequest {
    /// Replaces the request. `None` stands for a value of another type.
    #[inline]
    pub fn set<'a>(&mut self, arguments: impl Iterator<Item = Option<Argument<'a>>>) -> Result<Args<'_>, &'static str> {
        self.clear();
        for argument in arguments {
            let start = self.bytes.len();
            match argument.ok_or("ERR Lua redis lib command arguments must be strings or integers")? {
                Argument::Bytes(bytes) if start + bytes.len() > Limits::default().request_bytes_max => {
                    return Err("ERR the request exceeds the protocol limits");
                }
                Argument::Bytes(bytes) => self.bytes.extend_from_slice(bytes),
                Argument::Number(number) if (number as i64 as f64).to_bits() == number.to_bits() => {
                    push_integer(number as i64, &mut self.bytes)
                }
                Argument::Number(number) => write_double(number, &mut self.bytes),
            }
            self.ranges.push(start as u32..self.bytes.len() as u32);
        }
        if self.ranges.is_empty() { Err(NO_ARGUMENT) } else { Ok(self.args()) }
    }

    #[inline]
    pub fn args(&self) -> Args<'_> {
        Args::new(&self.bytes, &self.ranges)
    }

    /// Replaces the command name.
    pub fn rename(&mut self, name: &str) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(name.as_bytes());
        self.ranges[0] = start as u32..self.bytes.len() as u32;
    }

    pub fn clear(&mut self) {
        self.ranges.clear();
        self.bytes.clear();
        self.bytes.shrink_to(BUFFER_BYTES_KEPT);
    }
}
