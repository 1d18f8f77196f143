//! A Markdown table that is filled one column at a time.

use std::fmt::Display;

#[derive(Default)]
pub struct Table(Vec<(String, Vec<String>)>);

impl Table {
    /// Appends a cell to the row `label`, and reports it on stderr as progress.
    pub fn add(&mut self, label: &str, value: impl Display) {
        eprintln!("{label}: {value}");
        match self.0.iter_mut().find(|(other, _)| other == label) {
            Some((_, cells)) => cells.push(value.to_string()),
            None => self.0.push((label.into(), vec![value.to_string()])),
        }
    }

    pub fn print(&self) {
        for (index, (label, cells)) in self.0.iter().enumerate() {
            println!("| {label} | {} |", cells.join(" | "));
            if index == 0 {
                println!("|---|{}", "--:|".repeat(cells.len()));
            }
        }
        println!();
    }
}

/// Formats a size in decimal units.
pub fn size(bytes: u64) -> String {
    match bytes {
        ..1_000_000 => format!("{:.1} kB", bytes as f64 / 1e3),
        _ => format!("{:.1} MB", bytes as f64 / 1e6),
    }
}
