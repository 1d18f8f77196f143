//! The memory of a Lua state: charges it to the node's total for clients, and collects garbage before that runs out.
//!
//! mlua's own limit is a fixed number per state, so this module wraps the state's allocator instead. The wrapper
//! reserves memory in steps, and most allocations cost one comparison.
//!
//! Lua 5.1 cannot collect inside an allocation. The wrapper therefore schedules a full cycle for the next safe point,
//! more often as memory gets scarce, and lets one operation exceed the limit while that cycle is pending.

#![allow(unsafe_code)]

use dcache_state::clients::memory::{Charge, ClientMemory};
use mlua::{Error, Lua, Result, ffi};
use std::cell::{Cell, RefCell};
use std::ffi::{c_int, c_void};
use std::ptr::null_mut;
use std::rc::Rc;
use std::sync::Arc;

/// Granularity of reservations.
const STEP_BYTES: usize = 64 << 10;

/// Size up to which a state or a buffer is never refused.
const GUARANTEED_BYTES: usize = 256 << 10;

/// Size up to which a state holds only compiled scripts and small values.
const ORDINARY_BYTES: usize = 2 << 20;

/// Minimum growth between two forced collections, unless memory is scarce.
const COLLECTION_BYTES_MIN: usize = 1 << 20;

/// Maximum length of an input that is decoded first and charged afterwards.
const SHORT_INPUT_BYTES: usize = 16 << 10;

/// Number of instructions between checks for an aborted script, if a single instruction can be slow.
const SHORT_HOOK_INTERVAL: c_int = 128;

/// A guard that meters a Lua state until it is dropped.
pub struct Heap {
    lua: Lua,
    meter: Rc<Meter>,
}

impl Heap {
    /// Starts to meter `lua`, which must not be running.
    pub fn new(lua: &Lua, memory: &Arc<ClientMemory>) -> Result<Heap> {
        // Without a limit of its own, mlua assumes that allocations succeed.
        lua.set_memory_limit(usize::MAX)?;

        let state = lua.exec_raw_lua(|raw| raw.state());
        let mut inner_data = null_mut();
        // SAFETY: the state is alive.
        let inner = unsafe { ffi::lua_getallocf(state, &mut inner_data) };

        let meter = Rc::new(Meter {
            state,
            inner,
            inner_data,
            memory: Arc::clone(memory),
            charge: RefCell::new(Charge::new(memory, None)),
            output: RefCell::new(Charge::new(memory, None)),
            used: Cell::new(lua.used_memory()),
            granted: Cell::new(0),
            live: Cell::new(0),
            overdrafts: Cell::new(0),
            was_refused: Cell::new(false),
            is_tuned: Cell::new(false),
        });
        lua.set_app_data(Rc::clone(&meter));
        meter.attach();

        Ok(Heap { lua: lua.clone(), meter })
    }

    /// Returns the size of the state in bytes.
    pub fn used_bytes(&self) -> usize {
        self.meter.used.get()
    }

    /// Returns `true` if the current script has been refused memory.
    pub fn was_refused(&self) -> bool {
        self.meter.was_refused.get()
    }

    /// Ends a script. Returns `true` if the caller must restore the collector's settings and the hook.
    pub fn end_script(&self) -> bool {
        self.meter.output.borrow_mut().set(0);
        self.meter.was_refused.set(false);
        self.meter.is_tuned.take()
    }
}

impl Drop for Heap {
    fn drop(&mut self) {
        // mlua frees its allocator's data only if it finds that allocator in place.
        self.meter.detach();
        self.lua.remove_app_data::<Rc<Meter>>();
    }
}

/// Reserves memory for an output of `bytes` that is being built outside Lua. Returns `false` if it does not fit.
///
/// The reservation ends when the state next grows, as it does to copy the output, or else with the script.
#[inline]
pub fn reserve_output(lua: &Lua, bytes: usize) -> bool {
    if bytes <= GUARANTEED_BYTES {
        return true;
    }

    let meter = Meter::of(lua);
    let rounded = bytes | (STEP_BYTES - 1);
    let reserve = || meter.output.borrow_mut().try_cover(rounded).is_ok();
    let fits = reserve() || (lua.gc_collect().is_ok() && reserve());
    if !fits {
        meter.was_refused.set(true);
    }

    fits
}

/// Keeps an unfinished output of `bytes` reserved while script code runs, until the result is dropped.
pub fn hold_output(lua: &Lua, bytes: usize) -> Result<HeldOutput> {
    let meter = Meter::of(lua);
    let mut charge = meter.output.replace(Charge::new(&meter.memory, None));
    if charge.try_cover(bytes).is_err() {
        meter.was_refused.set(true);
        return Err(out_of_memory());
    }

    Ok(HeldOutput { meter, charge })
}

/// A guard that gives a reservation back to its state on drop.
pub struct HeldOutput {
    meter: Rc<Meter>,
    charge: Charge,
}

impl Drop for HeldOutput {
    fn drop(&mut self) {
        std::mem::swap(&mut *self.meter.output.borrow_mut(), &mut self.charge);
    }
}

/// Runs a decoder, which must not call script code. mlua creates values much faster under its own allocator, so the
/// result of a short input is charged afterwards.
pub fn decode<T>(lua: &Lua, input: &[u8], run: impl FnOnce() -> Result<T>) -> Result<T> {
    if input.len() > SHORT_INPUT_BYTES {
        return run();
    }

    let meter = Meter::of(lua);
    meter.detach();
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run));
    let used = lua.used_memory();
    meter.attach();

    let fits = used <= meter.granted.get() || meter.grow(used);
    meter.used.set(used);

    match result {
        Ok(result) if fits => result,
        Ok(_) => Err(out_of_memory()),
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

/// Checks the current script, and the coroutines that it creates from now on, more often for its time limit.
pub fn shorten_hook_interval(lua: &Lua) {
    Meter::of(lua).shorten_hook_interval();
}

/// Shortens the hook interval of one Lua thread. Returns `false` if it was short already.
///
/// # Safety
///
/// `state` must be alive.
pub unsafe fn hook_sooner(state: *mut ffi::lua_State) -> bool {
    // SAFETY: Lua allows the hook to be set at any time, even from a signal handler.
    unsafe {
        let is_long = ffi::lua_gethookcount(state) > SHORT_HOOK_INTERVAL;
        if is_long {
            ffi::lua_sethook(state, ffi::lua_gethook(state), ffi::lua_gethookmask(state), SHORT_HOOK_INTERVAL);
        }
        is_long
    }
}

fn out_of_memory() -> Error {
    Error::MemoryError("not enough memory".into())
}

/// The data of the wrapping allocator. Sizes are in bytes.
struct Meter {
    /// The main thread. [`Heap`] keeps it alive for as long as the meter can be reached.
    state: *mut ffi::lua_State,
    /// mlua's allocator and its data.
    inner: ffi::lua_Alloc,
    inner_data: *mut c_void,
    memory: Arc<ClientMemory>,
    charge: RefCell<Charge>,
    output: RefCell<Charge>,
    used: Cell<usize>,
    /// The size of `charge`.
    granted: Cell<usize>,
    /// The lowest use since the last forced collection, as an estimate of the live data.
    live: Cell<usize>,
    /// Number of consecutive growths that have exceeded the limit.
    overdrafts: Cell<u8>,
    was_refused: Cell<bool>,
    /// Whether the collector's settings or the hook have been changed.
    is_tuned: Cell<bool>,
}

impl Meter {
    fn of(lua: &Lua) -> Rc<Meter> {
        Rc::clone(&lua.app_data_ref::<Rc<Meter>>().expect("scripts run in metered states"))
    }

    fn attach(self: &Rc<Meter>) {
        // SAFETY: every block still comes from the inner allocator, and `Heap` detaches the meter before it is freed.
        unsafe { ffi::lua_setallocf(self.state, allocate, Rc::as_ptr(self).cast_mut().cast()) }
    }

    fn detach(&self) {
        // SAFETY: this is the allocator that every block came from.
        unsafe { ffi::lua_setallocf(self.state, self.inner, self.inner_data) }
    }

    /// Reserves memory for a use of `wanted`. Returns `false` if it does not fit.
    #[cold]
    fn grow(&self, wanted: usize) -> bool {
        let granted = wanted.saturating_add(STEP_BYTES);
        let mut charge = self.charge.borrow_mut();
        let fits = wanted <= GUARANTEED_BYTES || charge.try_cover(granted).is_ok();
        self.output.borrow_mut().set(0);

        let live = self.live.get();
        let garbage_max = (live / 2).max(COLLECTION_BYTES_MIN).min(self.memory.available() / 2);
        if !fits || wanted > live + garbage_max {
            self.live.set(wanted);
            self.schedule_collection();
            self.shorten_hook_interval();
        }

        if !fits && !self.may_overdraw(wanted) {
            self.was_refused.set(true);
            return false;
        }

        self.overdrafts.set(if fits { 0 } else { self.overdrafts.get() + 1 });
        charge.set(granted);
        self.granted.set(granted);
        true
    }

    /// Returns `true` if a collection could make up for the allocation, and no other state has exceeded the limit.
    fn may_overdraw(&self, wanted: usize) -> bool {
        let used = self.used.get();
        // Ordinary scripts must keep working on a full node, because they may be the ones that delete keys.
        let limit = if used < ORDINARY_BYTES { self.memory.limit_max() } else { self.memory.limit() };
        let reserved = self.memory.reserved();
        let growth = wanted.saturating_sub(used);

        // A concatenation allocates twice before the collector can run.
        let is_allowed = match self.overdrafts.get() {
            0 => reserved <= limit,
            1 => true,
            _ => false,
        };
        is_allowed && growth <= used && reserved + growth <= limit + limit / 4
    }

    #[cold]
    fn shrink(&self, used: usize) {
        self.granted.set(used + STEP_BYTES);
        self.charge.borrow_mut().set(used + STEP_BYTES);
        self.live.set(self.live.get().min(used));

        if self.memory.available() > 0 || used < ORDINARY_BYTES {
            self.overdrafts.set(0);
        }
    }

    /// Makes the collector's next step due at once, and lets that step finish its cycle.
    fn schedule_collection(&self) {
        self.is_tuned.set(true);

        // SAFETY: in Lua 5.1, each call only assigns a number that paces the collector, so an allocator may make them.
        unsafe {
            ffi::lua_gc(self.state, ffi::LUA_GCSETSTEPMUL, 0);
            ffi::lua_gc(self.state, ffi::LUA_GCRESTART, 0);
        }
    }

    /// Library functions count as one instruction, but their time grows with the size of the data.
    fn shorten_hook_interval(&self) {
        // SAFETY: the state is alive.
        if unsafe { hook_sooner(self.state) } {
            self.is_tuned.set(true);
        }
    }
}

unsafe extern "C" fn allocate(data: *mut c_void, block: *mut c_void, old_size: usize, new_size: usize) -> *mut c_void {
    // SAFETY: `Meter::attach` has set the data.
    let meter = unsafe { &*data.cast::<Meter>() };
    let used = (meter.used.get() - old_size).saturating_add(new_size);

    // Lua requires that shrinking never fails.
    if new_size > old_size {
        if used > meter.granted.get() && !meter.grow(used) {
            return null_mut();
        }
    } else if used + 2 * STEP_BYTES < meter.granted.get() {
        meter.shrink(used);
    }
    meter.used.set(used);

    // SAFETY: the arguments are passed on unchanged.
    unsafe { (meter.inner)(meter.inner_data, block, old_size, new_size) }
}
