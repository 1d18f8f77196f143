//! The layers that the compiler cannot enforce: the crates without I/O, and the order of the modules within a crate.

use crate::{root, rust_files};
use std::collections::BTreeSet;

const CRATES_WITHOUT_IO: [&str; 11] = [
    "core",
    "notifications",
    "replication",
    "lua",
    "state",
    "commands",
    "keyspace",
    "cluster",
    "rdb",
    "engine",
    "protocol",
];

const IO_DEPENDENCIES: [&str; 8] = ["tokio", "reqwest", "axum", "openraft", "socket2", "rustix", "libc", "rand"];

/// An importing module and the module that it imports.
type Import = (&'static str, &'static str);

#[test]
fn lower_crates_do_no_io() {
    for name in CRATES_WITHOUT_IO {
        let manifest = std::fs::read_to_string(root().join("node").join(name).join("Cargo.toml")).unwrap();
        let section = manifest.split("\n[dependencies]").nth(1).unwrap().split("\n[").next().unwrap();

        for line in section.lines().filter(|line| line.contains('=')) {
            let dependency = line.split(['=', '.', ' ']).next().unwrap();
            // Mapping memory is not I/O, so the engine may use these two rustix features.
            let maps_memory = name == "engine" && line.contains(r#"["mm", "param"]"#);
            let is_above = dependency.strip_prefix("dcache-").is_some_and(|ours| !CRATES_WITHOUT_IO.contains(&ours));

            let does_io = (IO_DEPENDENCIES.contains(&dependency) && !maps_memory) || is_above;
            assert!(!does_io, "{name} must do no I/O, but depends on {dependency}");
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

    let order = "session gateway memcached script job round blocking handlers transaction write_scope isolation strategy route node";
    assert_eq!(upward_imports("node/core/src", order), BTreeSet::from(known));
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
        if ["tests", "lib.rs", "main.rs"].iter().any(|word| path.contains(word)) {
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
