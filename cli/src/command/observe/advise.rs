//! `dcache advise`: estimates the effect of more memory, less memory, compression or longer TTLs.
//!
//! It prints the commands that would apply each recommendation, but makes no changes itself.

use super::key_usage;
use dcache_app::error::Result;
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Table, clean};
use dcache_app::{App, is_describing};
use dcache_protocol::advice::NamespaceCurve;
use dcache_protocol::size::format_size;

/// Memory sizes as multiples of the current size, one for each table column.
const SIZES: [f64; 5] = [0.25, 0.5, 1.0, 2.0, 4.0];

const COLUMNS: &[Column] = &[
    Column::new("NAMESPACE", "namespace name"),
    Column::new("MEMORY", "memory used on all nodes").number(),
    Column::new("1/4", "estimated miss ratio with a quarter of the memory").number(),
    Column::new("1/2", "estimated miss ratio with half the memory").number(),
    Column::new("NOW", "miss ratio with the current memory").number(),
    Column::new("X2", "estimated miss ratio with twice the memory").number(),
    Column::new("X4", "estimated miss ratio with four times the memory").number(),
];

pub async fn run(app: &App) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(COLUMNS, "Advice", &["items", "open", "curves", "compression", "missing"])?;
        return Ok(Exit::Ok);
    }

    let advice = app.control()?.advice().await?;
    if app.out.is_machine() {
        app.out.object("Advice", &advice)?;
        return Ok(key_usage::warn_missing_nodes(app, &advice.missing));
    }

    for one in &advice.items {
        app.out.line(&format!("{}  {}", one.id, clean(&one.message)))?;
        if let Some(command) = &one.command {
            app.out.line(&format!("        do: {}", clean(command)))?;
        }
    }
    if advice.items.is_empty() {
        app.out.line("no recommendations: no change would clearly help")?;
    }

    if !advice.curves.is_empty() {
        app.out.line("")?;
        let mut table = Table::new(COLUMNS);
        for curve in &advice.curves {
            table.row(cells(curve));
        }
        app.out.table(&table)?;
    }

    for forecast in &advice.compression {
        if !advice.items.iter().any(|item| item.id == "MEM-A3" && item.namespace == forecast.namespace) {
            let name = clean(&forecast.namespace);
            let ratio = forecast.ratio;
            app.out.status(&format!("{name}: compression would save little memory (ratio {ratio:.1})"));
        }
    }
    for why in &advice.open {
        app.out.status(&clean(why));
    }

    Ok(key_usage::warn_missing_nodes(app, &advice.missing))
}

fn cells(curve: &NamespaceCurve) -> Vec<String> {
    let at = |times: f64| {
        let point = curve.points.iter().find(|point| point.times == times);
        point.map_or_else(|| "-".into(), |point| point.miss_ratio.text("±"))
    };
    let names = [clean(&curve.namespace), format_size(curve.memory_bytes)];
    names.into_iter().chain(SIZES.into_iter().map(at)).collect()
}
