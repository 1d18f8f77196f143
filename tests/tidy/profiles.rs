//! The release profile optimises every crate on the data path.

use crate::root;

/// The crates whose code runs for every request or key.
const DATA_PATH: [&str; 9] = [
    "cli/bulk",
    "node/client",
    "node/cluster",
    "node/core",
    "node/engine",
    "node/io",
    "node/keyspace",
    "node/protocol",
    "node/rdb",
];

/// Their dependencies that are only generic code and macros, or that run only at startup or for an operator.
const OFF_THE_DATA_PATH: &str = "clap clap_complete data-encoding dcache-app dcache-node dirs idna_adapter percent-encoding rcgen \
    reqwest rustls-platform-verifier serde strsim tempfile thiserror time tracing tracing-appender tracing-subscriber \
    x509-parser";

#[test]
fn data_path_is_optimised_in_release() {
    let read = |dir: &str| std::fs::read_to_string(root().join(dir).join("Cargo.toml")).unwrap();
    let workspace = read(".");
    let overrides = workspace.split("[profile.release.package]").nth(1).unwrap().split("\n[").next().unwrap();
    let is_optimised =
        |name: &str| [2, 3].iter().any(|level| overrides.contains(&format!("\n{name} = {{ opt-level = {level}")));
    for dir in DATA_PATH {
        let manifest = read(dir);
        let package = manifest.split('"').nth(1).unwrap();
        let section = manifest.split("\n[dependencies]").nth(1).unwrap().split("\n[").next().unwrap();
        let dependencies = section.lines().filter_map(|line| Some(line.split_once(" = ")?.0));
        for name in dependencies.chain([package]) {
            assert!(
                is_optimised(name) || OFF_THE_DATA_PATH.split(' ').any(|cold| cold == name),
                "{dir} uses {name}: add it to [profile.release.package], or to OFF_THE_DATA_PATH in this test"
            );
        }
    }
}
