//! `dcache invalidate`: invalidates keys by tag, prefix or name, without scanning for them.

use super::key_value::{connect, keys_of};
use crate::args::data::Invalidate;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Style, paint};
use dcache_app::{App, is_describing};
use dcache_protocol::control::Invalidation;
use std::os::unix::ffi::OsStrExt;
use std::time::Instant;

/// Maximum number of names that a node accepts in one `INVALIDATE` request.
const NAMES_MAX: usize = 10_000;

pub async fn invalidate(app: &App, args: &Invalidate) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(&[], "Invalidation", &["tags", "prefixes", "keys", "wasDone"])?;
        return Ok(Exit::Ok);
    }

    if args.options.db.is_some() && !args.tags.is_empty() {
        return Err(CliError::usage("--db cannot be combined with --tag").why("a tag applies to all databases"));
    }

    let keys = keys_of(&args.options, &args.keys)?;
    let prefixes = keys_of(&args.options, &args.prefixes)?;
    let tags: Vec<Vec<u8>> = args.tags.iter().map(|tag| tag.as_bytes().to_vec()).collect();

    let mut gateway = connect(app, &args.options).await?;
    keys.iter().chain(&prefixes).try_for_each(|key| gateway.check_inside(key))?;
    if !prefixes.is_empty() || !tags.is_empty() {
        app.confirm_if_protected("Invalidate every key that has one of these prefixes or tags?")?;
    }

    let begun = Instant::now();
    for (kind, names) in [("KEY", &keys), ("PREFIX", &prefixes), ("TAG", &tags)] {
        for names in names.chunks(NAMES_MAX) {
            let mut request: Vec<&[u8]> = vec![b"INVALIDATE"];
            request.extend(args.soft.then_some(&b"SOFT"[..]));
            request.push(kind.as_bytes());
            request.extend(names.iter().map(Vec::as_slice));
            gateway.call(&request).await?;
        }
    }

    let done = Invalidation { tags: tags.len(), prefixes: prefixes.len(), keys: keys.len(), was_done: false };
    if app.out.is_machine() {
        app.out.object("Invalidation", &done)?;
    } else {
        let counts = [(done.tags, "tag"), (done.prefixes, "prefix"), (done.keys, "key")];
        let named = |(count, name): &(usize, &str)| match count {
            0 => None,
            1 => Some(format!("1 {name}")),
            _ => Some(format!("{count} {name}{}", if *name == "prefix" { "es" } else { "s" })),
        };
        let names: Vec<String> = counts.iter().filter_map(named).collect();

        let ms = begun.elapsed().as_secs_f64() * 1000.0;
        let sign = paint(Style::Green, "✔");
        let names = names.join(", ");
        let what = if args.soft { "older values are marked for refresh" } else { "no node will serve an older value" };
        app.out.status(&format!("{sign} invalidated {names} in {ms:.1} ms: {what}"));
    }
    Ok(Exit::Ok)
}
