//! Reusable widgets: bars, sparklines, line plots, the heat map, the help page and text wrapping.

pub mod bars;
pub mod help;
pub mod plot;
pub mod slot_map;
pub mod wrap;
