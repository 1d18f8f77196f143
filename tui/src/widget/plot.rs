//! Line plots rendered with braille dots, or with asterisks on an ASCII terminal.

use crate::theme::Theme;

/// The bit for each dot of a braille cell, indexed by column and then by row from the top.
const DOTS: [[u8; 4]; 2] = [[0x01, 0x02, 0x04, 0x40], [0x08, 0x10, 0x20, 0x80]];

/// Plots `curve` and returns the rows, top row first. `curve` maps x to y, both from 0 to 1, with the origin at the
/// bottom left. `fills` also draws the area below the curve.
pub fn plot(
    theme: &Theme,
    curve: impl Fn(f64) -> Option<f64>,
    width: usize,
    height: usize,
    fills: bool,
) -> Vec<String> {
    let (columns, rows) = if theme.ascii { (width, height) } else { (width * 2, height * 4) };
    let row_of = |column: usize| {
        let value = curve((column as f64 + 0.5) / columns as f64)?;
        Some(((1.0 - value.clamp(0.0, 1.0)) * rows.saturating_sub(1) as f64).round() as usize)
    };

    let mut cells = vec![vec![0u8; width]; height];
    let mut before: Option<usize> = None;
    for column in 0..columns {
        let Some(row) = row_of(column) else {
            before = None;
            continue;
        };

        // Fill the rows between adjacent points, so that a steep line has no gaps.
        let from = match before {
            _ if fills => rows - 1,
            Some(before) if before < row => before + 1,
            Some(before) if before > row => before - 1,
            _ => row,
        };
        for row in from.min(row)..=from.max(row) {
            match theme.ascii {
                true => cells[row][column] = 1,
                false => cells[row / 4][column / 2] |= DOTS[column % 2][row % 4],
            }
        }
        before = Some(row);
    }

    let cell = |dots: &u8| match (dots, theme.ascii) {
        (0, _) => ' ',
        (_, true) => '*',
        (dots, false) => char::from_u32(0x2800 + u32::from(*dots)).unwrap_or(' '),
    };
    cells.iter().map(|row| row.iter().map(cell).collect()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_continuous_and_ends_with_curve() {
        let theme = |ascii| Theme { colour: false, ascii };
        let falling = |x: f64| (x < 0.75).then_some(1.0 - x * 4.0 / 3.0);
        assert_eq!(plot(&theme(true), falling, 4, 3, false), ["*   ", " *  ", "  * "]);
        assert_eq!(plot(&theme(false), |_| Some(0.0), 2, 1, false), ["⣀⣀"]);
        let steep = plot(&theme(true), |x| Some(if x < 0.5 { 1.0 } else { 0.0 }), 2, 4, false);
        assert_eq!(steep, ["* ", " *", " *", " *"]);
        assert!(plot(&theme(false), falling, 0, 0, false).is_empty());
    }
}
