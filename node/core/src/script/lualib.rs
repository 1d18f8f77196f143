//! The Lua libraries that Redis offers to scripts: `cjson`, `cmsgpack`, `struct`, `bit`, `math.random` and bounded
//! string functions.

pub(crate) mod bits;
pub(crate) mod format;
pub(crate) mod json;
pub(crate) mod msgpack;
pub(crate) mod pattern;
pub(crate) mod random;
pub(crate) mod strings;
pub(crate) mod structs;
