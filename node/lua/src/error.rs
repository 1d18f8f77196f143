//! The errors that library functions raise.

use mlua::{Error, Lua};

/// Maximum size of the output of one library call.
pub const MADE_BYTES_MAX: usize = 64 << 20;

/// An error raised by a library function.
#[derive(Clone, Debug)]
pub enum Raised {
    /// The table `{err = text}`.
    Reply(Vec<u8>),
    /// A plain string.
    Text(Vec<u8>),
}

impl std::fmt::Display for Raised {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Raised::Reply(text) | Raised::Text(text)) = self;
        f.write_str(&String::from_utf8_lossy(text))
    }
}

impl std::error::Error for Raised {}

/// Returns an error that Lua sees as the table `{err = text}`.
pub fn reply_error(text: &str) -> Error {
    Error::external(Raised::Reply(text.into()))
}

/// Returns a string error prefixed with the caller's source position, like `luaL_error`.
pub fn error_at(lua: &Lua, text: &str) -> Error {
    let place = lua.inspect_stack(1, |debug| {
        let line = debug.current_line()?;
        Some(format!("{}:{line}: ", debug.source().short_src.as_deref().unwrap_or("?")))
    });
    Error::external(Raised::Text((place.flatten().unwrap_or_default() + text).into_bytes()))
}

/// Returns a string error without a source position.
pub fn raised(text: &str) -> Error {
    Error::external(Raised::Text(text.into()))
}

/// Returns a "bad argument" error, like `luaL_argerror`.
pub fn argument_error(lua: &Lua, index: usize, function: &str, text: &str) -> Error {
    error_at(lua, &format!("bad argument #{index} to '{function}' ({text})"))
}
