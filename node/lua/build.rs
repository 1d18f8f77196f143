//! Compiles Lua with `src/string_hash.h` as its user header.

use std::env;
use std::path::PathBuf;

fn main() {
    let directory = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").expect("Cargo sets it")).join("src");
    let inherited = env::var_os("CPATH").map(|paths| env::split_paths(&paths).collect::<Vec<_>>()).unwrap_or_default();
    let search_path = env::join_paths([directory].into_iter().chain(inherited)).expect("the path has no separator");
    let flags = format!("{} -DLUA_USER_H=<string_hash.h>", env::var("CFLAGS").unwrap_or_default());

    // `lua_src` takes compiler options only from the environment.
    // SAFETY: a build script starts with one thread.
    #[allow(unsafe_code)]
    unsafe {
        env::set_var("CPATH", search_path);
        env::set_var("CFLAGS", flags);
    }
    let built = lua_src::Build::new().build(lua_src::Lua51);

    // The linker may see this library before `mlua`, which needs it.
    println!("cargo::rustc-link-search=native={}", built.lib_dir().display());
    for name in built.libs() {
        println!("cargo::rustc-link-lib=static:+whole-archive={name}");
    }
    println!("cargo::rerun-if-changed=src/string_hash.h");
}
