//! Moves values across Lua's stack through its C API: the arguments of a script, and the calls that it makes.
//!
//! mlua's safe values each cost a reference and a protected call, which
//! together took longer than the commands.
//!
//! # Safety
//!
//! - Lua raises errors, including a failed allocation, with `longjmp`. Every [`Stack`] method except `argument` may do
//!   so, and no frame between it and Lua's protected call may then own a value with a destructor. Commands therefore
//!   run to completion before anything is pushed, and their buffers belong to the host.
//! - Pushing runs no script code: only raw table operations are used, and scripts cannot create finalizers.
//! - Each level of a reply reserves its stack space before it pushes.

#![allow(unsafe_code)]

use super::machine::{Argument, ScriptHost};
use dcache_protocol::resp::parse::{Args, parse_integer};
use dcache_protocol::resp::reply::Version;
use mlua::{Error, Function, Lua, Result, Value, ffi};
use std::ffi::c_int;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

/// Number of stack slots that one level of a reply needs at most.
const SLOTS_PER_LEVEL: c_int = 8;

/// Creates `redis.call` or, if `is_protected` is set, `redis.pcall`, which returns errors instead of raising them.
pub(super) fn call_function(lua: &Lua, is_protected: bool) -> Result<Function> {
    let host = Rc::as_ptr(&lua.app_data_ref::<Rc<ScriptHost>>().expect("set when the state is created"));
    // SAFETY: the closure owns nothing, and a C function starts with 20 free slots.
    unsafe {
        lua.exec_raw((), |state| {
            ffi::lua_pushlightuserdata(state, host.cast_mut().cast());
            ffi::lua_pushboolean(state, is_protected.into());
            ffi::lua_pushcclosure(state, call, 2);
        })
    }
}

/// Makes `tonumber` convert decimal integers itself. Scripts call it on most arguments, and `strtod` is slow.
pub(super) fn speed_up_tonumber(lua: &Lua) -> Result<()> {
    unsafe extern "C-unwind" fn tonumber(state: *mut ffi::lua_State) -> c_int {
        let stack = Stack(state);
        // SAFETY: the upvalue is Lua's `tonumber`, a C function without upvalues, which can take over this call.
        unsafe {
            if ffi::lua_gettop(state) == 1
                && let Some(Argument::Bytes(digits)) = stack.argument(1)
                && let Some(number) = parse_integer(digits)
            {
                stack.number(number as f64);
                return 1;
            }
            ffi::lua_tocfunction(state, ffi::lua_upvalueindex(1)).map_or(0, |original| original(state))
        }
    }
    let original: Function = lua.globals().raw_get("tonumber")?;
    // SAFETY: the closure owns nothing, and the upvalue is on the stack.
    let wrapped: Function = unsafe { lua.exec_raw(original, |state| ffi::lua_pushcclosure(state, tonumber, 1))? };
    lua.globals().raw_set("tonumber", wrapped)
}

/// The C function through which scripts start. mlua's protected calls would allocate two closures each time.
pub(super) struct Launcher(Function);

impl Launcher {
    pub fn new(lua: &Lua) -> Result<Launcher> {
        // SAFETY: only `run` can call the function, because scripts cannot inspect the call stack.
        unsafe { lua.create_c_function(launch).map(Launcher) }
    }

    /// Calls `run(script, keys, arguments)`, and returns its two results.
    pub fn run(&self, lua: &Lua, run: &Function, script: &Function, args: ScriptArgs<'_>) -> Result<(bool, Value)> {
        // SAFETY: no Lua code is running, so 20 slots are free. Nothing allocates outside the protected call, and every
        // pushed value is popped.
        lua.exec_raw_lua(|raw| unsafe {
            let state = raw.state();
            [&self.0, run, script].into_iter().try_for_each(|function| raw.push(function))?;
            ffi::lua_pushlightuserdata(state, (&raw const args).cast_mut().cast());
            // Restarts the hook's countdown, so that a short script is not interrupted at all.
            ffi::lua_sethook(state, ffi::lua_gethook(state), ffi::lua_gethookmask(state), ffi::lua_gethookcount(state));
            match (ffi::lua_pcall(state, 3, 2, 0), raw.pop_value()) {
                (ffi::LUA_OK, value) => Ok((raw.pop()?, value)),
                (_, Value::Error(error)) => Err(*error),
                (ffi::LUA_ERRMEM, _) => Err(Error::MemoryError("not enough memory".into())),
                (_, other) => {
                    Err(Error::runtime(other.as_string().map(|text| text.to_string_lossy()).unwrap_or_default()))
                }
            }
        })
    }
}

/// A request such as `EVAL`, and its number of keys.
#[derive(Clone, Copy)]
pub(super) struct ScriptArgs<'a> {
    pub request: Args<'a>,
    pub keys: usize,
}

unsafe extern "C-unwind" fn launch(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: the arguments are those that `Launcher::run` has pushed, and this frame owns nothing.
    unsafe {
        let stack = Stack(state);
        let ScriptArgs { request, keys } = *ffi::lua_touserdata(state, 3).cast::<ScriptArgs<'_>>();

        ffi::lua_settop(state, 2);
        for range in [3..3 + keys, 3 + keys..request.len()] {
            stack.array(range.len(), |index| stack.string(request.get(range.start + index).unwrap_or_default()));
        }
        ffi::lua_call(state, 3, 2);
    }
    2
}

unsafe extern "C-unwind" fn call(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: the upvalues are those of `call_function`, and the state's app data keeps the host alive. The reply is
    // borrowed without a guard, but only another call changes it, and pushing cannot start one.
    unsafe {
        let stack = Stack(state);
        let host = &*ffi::lua_touserdata(state, ffi::lua_upvalueindex(1)).cast::<ScriptHost>();
        let arguments = (1..ffi::lua_gettop(state) + 1).map(|index| stack.argument(index));

        // Unwinding through Lua would leave its state inconsistent.
        let Some(has_run) = catch_unwind(AssertUnwindSafe(|| host.call(arguments))).ok() else { stack.malformed() };

        // A command counts as one instruction, so the usual interval could let thousands of slow ones pass.
        if host.is_ending() {
            dcache_lua::heap::hook_sooner(state);
        }

        let mut reply = (*host.reply.as_ptr()).as_slice();
        let is_error = !has_run || reply.starts_with(b"-");
        ffi::lua_settop(state, 0);
        match has_run {
            true => stack.reply(&mut reply, host.version()),
            false => stack.record("err", || stack.string(reply)),
        }
        if is_error && (ffi::lua_toboolean(state, ffi::lua_upvalueindex(2)) == 0 || host.is_abandoned()) {
            ffi::lua_error(state);
        }
    }
    1
}

/// The stack of a running C function. Each closure passed to a method pushes exactly one value.
#[derive(Clone, Copy)]
struct Stack(*mut ffi::lua_State);

impl Stack {
    /// Returns an argument. A string stays valid until the argument is popped.
    fn argument(&self, index: c_int) -> Option<Argument<'_>> {
        // SAFETY: the index is valid. Nothing is converted, so nothing is allocated.
        unsafe {
            match ffi::lua_type(self.0, index) {
                ffi::LUA_TNUMBER => Some(Argument::Number(ffi::lua_tonumber(self.0, index))),
                ffi::LUA_TSTRING => {
                    let mut length = 0;
                    let start = ffi::lua_tolstring(self.0, index, &mut length);
                    Some(Argument::Bytes(std::slice::from_raw_parts(start.cast(), length)))
                }
                _ => None,
            }
        }
    }

    /// Consumes one RESP value and pushes it, following Redis's rules.
    fn reply(self, rest: &mut &[u8], version: Version) {
        let end = rest.iter().position(|byte| *byte == b'\r').unwrap_or(0);
        let [kind, text @ ..] = self.take_line(rest, end) else { self.malformed() };
        let integer = || parse_integer(text).unwrap_or_else(|| self.malformed());

        match kind {
            b':' => self.number(integer() as f64),
            b'+' => self.record("ok", || self.string(text)),
            b'-' => {
                self.record("err", || self.string(text));
                self.field("ignore_error_stats_update", || self.boolean(Some(true)));
            }
            b'$' | b'*' if text == b"-1" => self.boolean((version == Version::Resp2).then_some(false)),
            b'$' => self.string(self.take_line(rest, integer() as usize)),
            b'*' | b'>' => self.array(integer() as usize, |_| self.reply(rest, version)),
            b'%' | b'~' => self.record(if *kind == b'%' { "map" } else { "set" }, || {
                self.table(0, 0);
                for _ in 0..integer() {
                    self.reply(rest, version);
                    match kind {
                        b'%' => self.reply(rest, version),
                        _ => self.boolean(Some(true)),
                    }
                    self.set();
                }
            }),
            b'=' => self.record("verbatim_string", || {
                let line = self.take_line(rest, integer() as usize);
                let (format, text) = line.split_at_checked(4).unwrap_or_else(|| self.malformed());
                self.record("string", || self.string(text));
                self.field("format", || self.string(&format[..3]));
            }),
            b'_' => self.boolean(None),
            b'#' => self.boolean(Some(text == b"t")),
            b',' => {
                let double = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
                self.record("double", || self.number(double.unwrap_or_else(|| self.malformed())));
            }
            b'(' => self.record("big_number", || self.string(text)),
            _ => self.malformed(),
        }
    }

    /// Consumes `length` bytes and the line end after them.
    fn take_line<'r>(self, rest: &mut &'r [u8], length: usize) -> &'r [u8] {
        let Some((line, [_, _, after @ ..])) = rest.split_at_checked(length) else { self.malformed() };
        *rest = after;
        line
    }

    /// Pushes a table with one field.
    fn record(self, name: &str, value: impl FnOnce()) {
        self.table(0, 1);
        self.field(name, value);
    }

    /// Adds a field to the table on top.
    fn field(self, name: &str, value: impl FnOnce()) {
        self.string(name.as_bytes());
        value();
        self.set();
    }

    fn array(self, length: usize, mut item: impl FnMut(usize)) {
        self.table(length.min(1 << 16) as c_int, 0);
        for index in 0..length {
            item(index);
            // SAFETY: the table is below the item.
            unsafe { ffi::lua_rawseti_(self.0, -2, (index + 1) as c_int) }
        }
    }

    fn table(self, items: c_int, fields: c_int) {
        // SAFETY: this reserves the space for the table and its contents, or raises an error.
        unsafe {
            ffi::luaL_checkstack(self.0, SLOTS_PER_LEVEL, c"the reply is nested too deeply".as_ptr());
            ffi::lua_createtable(self.0, items, fields);
        }
    }

    fn set(self) {
        // SAFETY: a table, a key and a value are on top.
        unsafe { ffi::lua_rawset(self.0, -3) }
    }

    fn string(self, bytes: &[u8]) {
        // SAFETY: Lua copies the bytes.
        unsafe { ffi::lua_pushlstring(self.0, bytes.as_ptr().cast(), bytes.len()) };
    }

    fn number(self, number: f64) {
        // SAFETY: the space is reserved.
        unsafe { ffi::lua_pushnumber(self.0, number) }
    }

    /// Pushes a boolean, or nil.
    fn boolean(self, value: Option<bool>) {
        // SAFETY: the space is reserved.
        unsafe { value.map_or_else(|| ffi::lua_pushnil(self.0), |value| ffi::lua_pushboolean(self.0, value.into())) }
    }

    fn malformed(self) -> ! {
        self.string(b"incomplete reply from a command");
        // SAFETY: the error is on top.
        unsafe { ffi::lua_error(self.0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const PIECES: [&str; 20] = [
        "*1",
        "*2",
        "*3",
        "*0",
        "*-1",
        "*99999999999",
        "%1",
        "~2",
        "$3\r\nabc",
        "$0\r\n",
        "$-1",
        "$-7",
        "$9",
        "=5\r\ntxt:a",
        "+OK",
        "-ERR x",
        ":7",
        ",nan",
        "_",
        "#t",
    ];

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        /// The memory limit makes an allocation fail at an arbitrary point.
        #[test]
        fn any_reply_pushes_one_value_or_fails(
            pieces in prop::collection::vec(prop::sample::select(&PIECES[..]), 0..12),
            (depth, cut, spare_bytes) in (0..60usize, 0..3usize, 0..12_000usize),
        ) {
            let text = "*1\r\n".repeat(depth) + &pieces.join("\r\n") + "\r\n";
            let (lua, reply) = (Lua::new(), &text.as_bytes()[..text.len() - cut]);
            lua.set_memory_limit(lua.used_memory() + spare_bytes)?;
            // SAFETY: the closure owns nothing.
            let pushed: Result<mlua::MultiValue> =
                unsafe { lua.exec_raw((), |state| Stack(state).reply(&mut { reply }, Version::Resp3)) };
            prop_assert!(pushed.ok().is_none_or(|values| values.len() == 1));
            lua.set_memory_limit(0)?;
            lua.gc_collect()?;
            prop_assert_eq!(lua.load("return 1 + 1").eval::<i32>()?, 2);
        }
    }
}
