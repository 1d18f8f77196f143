//! Crates and modules depend only on those below them, in the order that `node/README.md` shows.

use crate::{root, rust_files};
use std::collections::BTreeSet;

/// The workspace crates that each crate may depend on, without the `dcache-` prefix.
const CRATES: [(&str, &str); 15] = [
    (".", "app bulk client node protocol tui"),
    ("cli/bulk", "app client node protocol rdb"),
    ("cli/app", "client node protocol"),
    ("tui", "client protocol"),
    ("node/client", "protocol"),
    ("node/server", "node-io node-raft core cluster protocol"),
    ("node/raft", "timers cluster protocol"),
    ("node/io", "timers core cluster rdb protocol"),
    ("node/timers", ""),
    ("node/core", "keyspace engine cluster rdb protocol"),
    ("node/keyspace", "engine rdb protocol"),
    ("node/cluster", "protocol"),
    ("node/rdb", "protocol"),
    ("node/engine", ""),
    ("node/protocol", ""),
];

const CRATES_WITHOUT_IO: [&str; 6] =
    ["node/protocol", "node/engine", "node/rdb", "node/keyspace", "node/cluster", "node/core"];

const IO_DEPENDENCIES: [&str; 8] = ["tokio", "reqwest", "axum", "openraft", "socket2", "rustix", "libc", "rand"];

#[test]
fn crates_depend_only_downwards() {
    for (dir, allowed) in CRATES {
        let manifest = std::fs::read_to_string(root().join(dir).join("Cargo.toml")).unwrap();
        let section = manifest.split("\n[dependencies]").nth(1).unwrap().split("\n[").next().unwrap();
        for line in section.lines().filter(|line| line.contains('=')) {
            let name = line.split(['=', '.', ' ']).next().unwrap();
            if let Some(ours) = name.strip_prefix("dcache-") {
                assert!(allowed.split(' ').any(|allowed| allowed == ours), "{dir} depends on {name}");
            }
            // Mapping memory is not I/O, so the engine may use these two rustix features.
            let maps_memory = dir == "node/engine" && name == "rustix" && line.contains(r#"["mm", "param"]"#);
            let does_io = IO_DEPENDENCIES.contains(&name) && !maps_memory;
            assert!(!(does_io && CRATES_WITHOUT_IO.contains(&dir)), "{dir} must do no I/O, but depends on {name}");
        }
    }
}

#[test]
fn server_modules_import_downwards() {
    assert_eq!(upward_imports("node/server/src", "startup shutdown http sentinel cluster config"), BTreeSet::new());
}

#[test]
fn data_plane_modules_import_downwards() {
    assert_eq!(upward_imports("node/io/src", "data state persist net event_loop telemetry sys error"), BTreeSet::new());
}

#[test]
fn cli_modules_import_downwards() {
    // Arguments of `help` and `man` complete help topics.
    assert_eq!(upward_imports("cli/src", "command help args local edit bug"), BTreeSet::from([("args", "help")]));
}

#[test]
fn core_modules_import_downwards() {
    let order = "session gateway memcached script round blocking handlers transaction isolation route \
        invalidation notifications replication node monitoring view clients access command commit intent sub_request time";
    let known = [
        // Rows of the command table name their handlers.
        ("command", "handlers"),
        // The node holds the state of these modules.
        ("node", "blocking"),
        ("node", "invalidation"),
        ("node", "notifications"),
        ("node", "replication"),
        ("node", "round"),
        ("node", "script"),
        // Handlers manage the scripts, and an unfinished `EXEC` holds its client's state.
        ("handlers", "script"),
        ("transaction", "handlers"),
        // Scripts and blocked clients request keys from other nodes.
        ("blocking", "gateway"),
        ("script", "gateway"),
        // A round reports its result through a job, and merges replies as the gateway does.
        ("round", "gateway"),
        ("round", "script"),
    ];
    assert_eq!(upward_imports("node/core/src", order), BTreeSet::from(known));
}

/// Returns the `(importer, imported)` pairs in which a top-level module of the crate at `dir` uses one that precedes it
/// in `order`. Test code is not checked.
fn upward_imports(dir: &str, order: &'static str) -> BTreeSet<(&'static str, &'static str)> {
    let modules: Vec<&str> = order.split_whitespace().collect();
    let layer = |name: &str| modules.iter().position(|module| *module == name);
    let is_separator = |letter: char| !letter.is_alphanumeric() && letter != '_';
    let mut upward = BTreeSet::new();
    for (path, text) in rust_files() {
        let Ok(path) = path.strip_prefix(root().join(dir)).map(|path| path.to_str().unwrap()) else { continue };
        if ["tests", "replies", "transcript", "lib.rs", "main.rs"].iter().any(|word| path.contains(word)) {
            continue;
        }
        let module = path.split(['/', '.']).next().unwrap();
        let from = layer(module).unwrap_or_else(|| panic!("{dir}/{path}: add `{module}` to the module order"));
        let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
        let code: String = lines.filter_map(|line| line.split("//").next()).collect();
        let crate_root = "super::".repeat(path.split('/').count());
        for import in code.replace(&crate_root, "crate::").split("crate::").skip(1) {
            let names = match import.strip_prefix('{') {
                Some(list) => list.split(';').next(),
                None => import.split(is_separator).next(),
            };
            let layers = names.unwrap().split(is_separator).filter_map(layer);
            upward.extend(layers.filter(|to| *to < from).map(|to| (modules[from], modules[to])));
        }
    }
    upward
}
