//! `math.random` and `math.randomseed`, which give the same numbers for a seed as in Redis.
//!
//! Lua's own functions use C's `rand`, which all threads share and which starts alike in every process. Here each Lua
//! state has a POSIX `rand48` generator. A script that does not seed it gets a seed from the node's generator.

use crate::script::machine::ScriptHost;
use dcache_lua::bits::number;
use dcache_lua::error::{argument_error, error_at};
use mlua::{Lua, MultiValue, Result, Table};
use std::cell::Cell;
use std::rc::Rc;

/// The constants of `rand48`.
const MULTIPLIER: u64 = 0x5_DEEC_E66D;
const INCREMENT: u64 = 0xB;
const STATE_MASK: u64 = (1 << 48) - 1;
const SEED_LOW_BITS: u64 = 0x330E;

/// The largest result of `lrand48`.
const DRAW_MAX: u64 = (1 << 31) - 1;

/// The generator's state, or `None` if the running script has not used it yet.
#[derive(Default)]
struct Generator(Cell<Option<u64>>);

/// Installs the replacements in the `math` table.
pub(super) fn install(lua: &Lua, host: &Rc<ScriptHost>) -> Result<()> {
    let math: Table = lua.globals().get("math")?;
    let generator = Rc::new(Generator::default());
    lua.set_app_data(Rc::clone(&generator));

    let seeded = Rc::clone(&generator);
    let randomseed = lua.create_function(move |lua, args: MultiValue| {
        seeded.seed(integer(lua, &args, 0, "randomseed")?);
        Ok(())
    })?;
    math.raw_set("randomseed", randomseed)?;

    let host = Rc::clone(host);
    let random = lua.create_function(move |lua, args: MultiValue| scale(lua, &args, generator.draw(&host)))?;
    math.raw_set("random", random)
}

/// Forgets the generator's state, so that the next script does not continue a seeded sequence.
pub(super) fn reset(lua: &Lua) {
    if let Some(generator) = lua.app_data_ref::<Rc<Generator>>() {
        generator.0.set(None);
    }
}

impl Generator {
    /// Seeds the generator as `srand48` does.
    fn seed(&self, seed: i32) {
        self.0.set(Some((u64::from(seed as u32) << 16) | SEED_LOW_BITS));
    }

    /// Returns the next result of `lrand48` as a fraction that is less than 1.
    fn draw(&self, host: &ScriptHost) -> f64 {
        let state = self.0.get().unwrap_or_else(|| host.node.random());
        let next = state.wrapping_mul(MULTIPLIER).wrapping_add(INCREMENT) & STATE_MASK;
        self.0.set(Some(next));

        ((next >> 17) % DRAW_MAX) as f64 / DRAW_MAX as f64
    }
}

/// Maps `fraction` to the interval that the arguments of `math.random` describe.
fn scale(lua: &Lua, args: &MultiValue, fraction: f64) -> Result<f64> {
    let bound = |index| integer(lua, args, index, "random").map(f64::from);
    let (low, high) = match args.len() {
        0 => return Ok(fraction),
        1 => (1.0, bound(0)?),
        2 => (bound(0)?, bound(1)?),
        _ => return Err(error_at(lua, "wrong number of arguments")),
    };
    if low > high {
        return Err(argument_error(lua, args.len(), "random", "interval is empty"));
    }

    Ok((fraction * (high - low + 1.0)).floor() + low)
}

/// Returns an argument truncated to its low 32 bits, like `luaL_checkint`.
fn integer(lua: &Lua, args: &MultiValue, index: usize, function: &str) -> Result<i32> {
    Ok(number(lua, args, index, function)? as i64 as i32)
}
