//! Reusable widgets: tables, charts, bars, line plots, the heat map, the help page and text wrapping.

pub mod bars;
pub mod chart;
pub mod help;
pub mod plot;
pub mod slot_map;
pub mod table;
pub mod wrap;
