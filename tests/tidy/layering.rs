//! Crates and modules depend only on those below them, in the order that `node/README.md` shows.

use crate::{root, rust_files};
use std::collections::BTreeSet;

/// The workspace crates that each crate may depend on, without the `dcache-` prefix.
const CRATES: [(&str, &str); 19] = [
    (".", "app base client node postgres protocol transfer tui"),
    ("cli/transfer", "app base client node protocol rdb"),
    ("cli/postgres", "app base client protocol"),
    ("cli/app", "base client protocol"),
    ("tui", "base client protocol"),
    ("node/client", "base protocol"),
    ("node/server", "node-io node-raft base core cluster protocol"),
    ("node/raft", "timers cluster protocol"),
    ("node/io", "allocator timers base core cluster rdb protocol"),
    ("node/allocator", "engine"),
    ("node/timers", ""),
    ("node/base", "protocol"),
    ("node/core", "keyspace lua engine cluster rdb protocol"),
    ("node/lua", ""),
    ("node/keyspace", "engine rdb protocol"),
    ("node/cluster", "protocol"),
    ("node/rdb", "protocol"),
    ("node/engine", ""),
    ("node/protocol", ""),
];

const CRATES_WITHOUT_IO: [&str; 6] =
    ["node/protocol", "node/engine", "node/rdb", "node/keyspace", "node/cluster", "node/core"];

const IO_DEPENDENCIES: [&str; 8] = ["tokio", "reqwest", "axum", "openraft", "socket2", "rustix", "libc", "rand"];

const CORE: &str = "node/core/src";

/// The top-level modules of `node/core`, from the highest layer to the lowest.
const CORE_MODULES: &str = "session gateway memcached script job round blocking handlers transaction isolation route node \
    notifications invalidation replication saves monitoring idle lease view clients access config command commit \
    intent sub_request time";

const IMPL_NODE: &str = "\nimpl Node {\n";

/// The files outside the `node` module that may contain `impl Node`. New code belongs on the type whose state it uses.
const FILES_WITH_NODE_METHODS: [&str; 17] = [
    "blocking/peers.rs",
    "blocking/serve.rs",
    "gateway/admit.rs",
    "gateway/flush.rs",
    "gateway/serve.rs",
    "gateway/written.rs",
    "gateway/zone.rs",
    "gateway/zone/replica.rs",
    "handlers/acl.rs",
    "isolation.rs",
    "job.rs",
    "round.rs",
    "round/recovery.rs",
    "round/tasks.rs",
    "script/attempt.rs",
    "script/change.rs",
    "session/tls.rs",
];

/// An importing module and the module that it imports.
type Import = (&'static str, &'static str);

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
    assert_eq!(
        upward_imports("node/server/src", "startup stopped shutdown http sentinel cluster config"),
        BTreeSet::new()
    );
}

#[test]
fn data_plane_modules_import_downwards() {
    assert_eq!(upward_imports("node/io/src", "data state persist net event_loop telemetry sys"), BTreeSet::new());
}

#[test]
fn cli_modules_import_downwards() {
    // Arguments of `help` and `man` complete help topics.
    assert_eq!(upward_imports("cli/src", "command help args local edit bug"), BTreeSet::from([("args", "help")]));
}

#[test]
fn core_modules_import_downwards() {
    let known = [
        // The node holds the state of these modules.
        ("node", "blocking"),
        ("node", "job"),
        ("node", "round"),
        ("node", "script"),
        // The messages of blocked clients travel with the notifications between nodes.
        ("notifications", "blocking"),
        // Requests in memcached's protocol run like any other command.
        ("handlers", "memcached"),
        // Handlers manage the scripts, and an unfinished `EXEC` holds its client's state.
        ("handlers", "script"),
        ("transaction", "handlers"),
        // Scripts and blocked clients request keys from other nodes.
        ("blocking", "gateway"),
        ("script", "gateway"),
        // A round reports its result through a job, and merges replies as the gateway does.
        ("round", "gateway"),
        ("round", "job"),
        // A job holds the state of its script.
        ("job", "script"),
    ];
    assert_eq!(upward_imports(CORE, CORE_MODULES), BTreeSet::from(known));
}

#[test]
fn largest_cycle_holds_at_most_half_of_core() {
    let imports = imports(CORE, CORE_MODULES);
    let modules: Vec<&str> = CORE_MODULES.split_whitespace().collect();

    for module in &modules {
        let mut cycle = reachable(&imports, module);
        cycle.retain(|other| reachable(&imports, other).contains(module));

        assert!(cycle.len() * 2 <= modules.len(), "these modules import each other: {cycle:?}");
    }
}

#[test]
fn node_has_at_most_160_methods() {
    let mut count = 0;
    for (_, code) in production_code(CORE) {
        for block in code.split(IMPL_NODE).skip(1) {
            let lines = block.lines().take_while(|line| *line != "}");
            count += lines.filter(|line| starts_method(line)).count();
        }
    }

    assert!(count > 0, "no methods were found");
    assert!(count <= 160, "`Node` has {count} methods. Move some to the types whose state they use");
}

#[test]
fn only_listed_files_add_methods_to_node() {
    let mut found = BTreeSet::new();
    for (path, code) in production_code(CORE) {
        if module_of(&path) != "node" && code.contains(IMPL_NODE) {
            found.insert(path);
        }
    }

    assert_eq!(found, BTreeSet::from(FILES_WITH_NODE_METHODS.map(String::from)));
}

/// Returns `true` if a line of an `impl` block is the first of a method's signature.
fn starts_method(line: &str) -> bool {
    let Some(item) = line.strip_prefix("    ") else { return false };
    let mut words = item.split(' ').skip_while(|word| word.starts_with("pub") || *word == "const");
    words.next() == Some("fn")
}

/// Returns the modules that `module` imports, directly or through others.
fn reachable(imports: &BTreeSet<Import>, module: &str) -> BTreeSet<&'static str> {
    let mut found = BTreeSet::new();
    let mut pending = vec![module];
    while let Some(next) = pending.pop() {
        for &(importer, imported) in imports {
            if importer == next && found.insert(imported) {
                pending.push(imported);
            }
        }
    }
    found
}

/// Returns the imports in which a top-level module of the crate at `dir` uses one that precedes it in `order`.
fn upward_imports(dir: &str, order: &'static str) -> BTreeSet<Import> {
    let layer = |name: &str| order.split_whitespace().position(|module| module == name);

    let mut upward = imports(dir, order);
    upward.retain(|(importer, imported)| layer(imported) < layer(importer));
    upward
}

/// Returns the imports between the top-level modules of the crate at `dir`, all of which `order` must list.
fn imports(dir: &str, order: &'static str) -> BTreeSet<Import> {
    let find = |name: &str| order.split_whitespace().find(|module| *module == name);
    let is_separator = |letter: char| !letter.is_alphanumeric() && letter != '_';

    let mut imports = BTreeSet::new();
    for (path, code) in production_code(dir) {
        let module = module_of(&path);
        let importer = find(module).unwrap_or_else(|| panic!("{dir}/{path}: add `{module}` to the module order"));

        let crate_root = "super::".repeat(path.split('/').count());
        for import in code.replace(&crate_root, "crate::").split("crate::").skip(1) {
            let names = match import.strip_prefix('{') {
                Some(list) => list.split(';').next(),
                None => import.split(is_separator).next(),
            };
            for imported in names.unwrap().split(is_separator).filter_map(find) {
                imports.insert((importer, imported));
            }
        }
    }
    imports
}

/// Returns the relative path and the code of each module under `dir`, without tests and comments.
fn production_code(dir: &str) -> Vec<(String, String)> {
    let mut files = Vec::new();
    for (path, text) in rust_files() {
        let Ok(path) = path.strip_prefix(root().join(dir)).map(|path| path.to_str().unwrap()) else { continue };
        if ["tests", "replies", "transcript", "lib.rs", "main.rs"].iter().any(|word| path.contains(word)) {
            continue;
        }

        let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
        let code: Vec<&str> = lines.filter_map(|line| line.split("//").next()).collect();
        files.push((path.to_owned(), code.join("\n")));
    }
    files
}

/// Returns the top-level module that the file at the relative `path` belongs to.
fn module_of(path: &str) -> &str {
    path.split(['/', '.']).next().unwrap()
}
