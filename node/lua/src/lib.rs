//! Links the Lua 5.1 library that `mlua` calls. It is the stock library, except for `string_hash.h`.
