//! Prints the control plane's costs by cluster size: `cargo scale [traffic | decisions] [NODES]...`.

#![allow(clippy::print_stdout, clippy::print_stderr)]

#[path = "../../tests/scale/control_plane/mod.rs"]
mod control_plane;
mod decisions;
mod table;
mod traffic;

use std::process::ExitCode;
use table::Table;

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1).peekable();
    let part = args.next_if(|arg| arg == "traffic" || arg == "decisions");
    let sizes: Option<Vec<usize>> = args.map(|arg| arg.parse().ok().filter(|n| (30..=1000).contains(n))).collect();
    let Some(sizes) = sizes else {
        eprintln!("usage: cargo scale [traffic | decisions] [NODES]..., with 30 to 1000 nodes");
        return ExitCode::FAILURE;
    };
    let sizes = if sizes.is_empty() { vec![100, 300, 1000] } else { sizes };
    for (name, measure) in [("decisions", decisions::measure as fn(usize, &mut Table)), ("traffic", traffic::measure)] {
        if part.as_deref().is_none_or(|part| part == name) {
            let mut table = Table::default();
            for nodes in &sizes {
                table.add("nodes", nodes);
                measure(*nodes, &mut table);
            }
            table.print();
        }
    }
    ExitCode::SUCCESS
}
