//! Iterates over the positions of a request's keys.
//!
//! A multi-key request passes over its keys several times, and `flat_map` over `step_by` compiles to much slower code.

use super::KeySpec;
use dcache_protocol::resp::parse::Args;
use std::ops::Range;

#[derive(Clone)]
pub(super) struct KeyIndexes<'a> {
    args: Args<'a>,
    /// The specs after the current one.
    specs: &'static [KeySpec],
    /// The arguments that remain of the current spec, and the distance between its keys.
    remaining: Range<usize>,
    step: usize,
}

impl<'a> KeyIndexes<'a> {
    #[inline]
    pub fn new(specs: &'static [KeySpec], args: Args<'a>) -> KeyIndexes<'a> {
        KeyIndexes { args, specs, remaining: 0..0, step: 1 }
    }
}

impl Iterator for KeyIndexes<'_> {
    type Item = usize;

    #[inline]
    fn next(&mut self) -> Option<usize> {
        while self.remaining.is_empty() {
            let spec = self.specs.split_off_first()?;
            self.remaining = spec.range(self.args);
            self.step = usize::from(spec.step);
        }
        debug_assert!(self.step > 0, "a key spec advances");

        let index = self.remaining.start;
        self.remaining.start += self.step;
        Some(index)
    }
}
