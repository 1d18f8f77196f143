//! `dcache stats misses`: shows the estimated causes of cache misses in each namespace, with margins of error.

use super::key_usage;
use dcache_app::error::Result;
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Table, clean};
use dcache_app::{App, is_describing};
use dcache_protocol::misses::Fraction;
use dcache_protocol::size::{format_count, format_duration_ms};
use dcache_protocol::text::counted_as;

const COLUMNS: &[Column] = &[
    Column::new("NAMESPACE", "namespace name"),
    Column::new("MISSES/S", "misses per second").number(),
    Column::new("NEW", "misses of keys that never existed, or were removed at least 30 minutes ago").number(),
    Column::new("EXPIRED", "misses of expired keys").number(),
    Column::new("EVICTED", "misses of evicted keys").number(),
    Column::new("DELETED", "misses of deleted, invalidated or flushed keys").number(),
    Column::new("TOO SOON", "percentage of evicted keys that were requested again within a minute").number(),
    Column::new("TTL X2", "percentage of expired-key misses that doubling the TTL would turn into hits").number(),
];

pub async fn run(app: &App) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(COLUMNS, "Misses", &["windowMs", "items", "missing"])?;
        return Ok(Exit::Ok);
    }

    let misses = app.control()?.misses().await?;
    if app.out.is_machine() {
        app.out.object("Misses", &misses)?;
        return Ok(key_usage::warn_missing_nodes(app, &misses.missing));
    }

    let share = |share: Option<Fraction>| share.map_or_else(|| "-".into(), |share| share.text("±"));
    let mut table = Table::new(COLUMNS);
    for one in &misses.items {
        table.row(vec![
            clean(&one.namespace),
            format_count(one.misses_a_second),
            one.new.text("±"),
            one.expired.text("±"),
            one.evicted.text("±"),
            one.deleted.text("±"),
            share(one.evicted_soon),
            share(one.expired_soon),
        ]);
    }
    app.out.table(&table)?;

    let window = format_duration_ms(misses.window_ms);
    let sampled: u64 = misses.items.iter().map(|one| one.sampled).sum();
    app.out.status(&match sampled {
        0 => format!("no misses in the last {window}"),
        _ => format!(
            "estimated from {} in the last {window}",
            counted_as(format_count(sampled as f64), "sampled miss", "sampled misses")
        ),
    });
    Ok(key_usage::warn_missing_nodes(app, &misses.missing))
}
