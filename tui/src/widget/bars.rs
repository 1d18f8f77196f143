//! Sparklines and bar charts rendered as text.
//!
//! The newest values are on the right. A gap in the data is drawn as a blank, not as a low bar.

use crate::theme::Theme;

/// Renders the last `width` values as one row, scaled to `top`, or to the largest value if `top` is `None`.
pub fn sparkline(theme: &Theme, values: &[Option<f64>], width: usize, top: Option<f64>) -> String {
    rows(theme, values, width, 1, top).pop().unwrap_or_default()
}

/// Renders the last `width` values as a bar chart of `height` rows, top row first.
pub fn rows(theme: &Theme, values: &[Option<f64>], width: usize, height: usize, top: Option<f64>) -> Vec<String> {
    let values = &values[values.len().saturating_sub(width)..];
    let largest = values.iter().flatten().copied().fold(0.0, f64::max);
    let top = top.unwrap_or(largest);
    let bars = theme.bars();
    let eighths = |value: f64| match top > 0.0 {
        true => ((value / top).clamp(0.0, 1.0) * height as f64 * 8.0).round() as usize,
        false => 0,
    };
    let cell = |value: Option<f64>, row: usize| {
        let Some(value) = value else { return ' ' };
        // Draw at least the lowest bar, so that zero is distinguishable from a gap.
        let filled = eighths(value).max(1).saturating_sub(row * 8);
        match filled {
            0 => ' ',
            n => bars[n.min(8) - 1],
        }
    };
    let pad = " ".repeat(width - values.len());
    (0..height).rev().map(|row| pad.chars().chain(values.iter().map(|v| cell(*v, row))).collect()).collect()
}

/// Renders a horizontal bar of `width` cells, filled to the fraction `share`.
pub fn gauge(theme: &Theme, share: f64, width: usize) -> String {
    let (full, empty) = if theme.ascii { ('#', '.') } else { ('█', '░') };
    let filled = (share.clamp(0.0, 1.0) * width as f64).round() as usize;
    (0..width).map(|cell| if cell < filled { full } else { empty }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const THEME: Theme = Theme { colour: false, ascii: false };

    #[test]
    fn sparkline_shows_newest_values_and_blank_gaps() {
        let values = [Some(9.0), Some(1.0), None, Some(4.0), Some(8.0)];
        assert_eq!(sparkline(&THEME, &values, 4, None), "▁ ▄█");
        assert_eq!(sparkline(&THEME, &values[3..], 4, None), "  ▄█");
        assert_eq!(sparkline(&THEME, &[Some(0.0)], 1, None), "▁");
        assert_eq!(rows(&THEME, &[Some(1.0), Some(2.0)], 2, 2, None), [" █", "██"]);
    }

    #[test]
    fn gauge_fills_proportionally_and_clamps() {
        assert_eq!(gauge(&THEME, 0.5, 4), "██░░");
        assert_eq!(gauge(&THEME, 7.0, 2), "██");
    }
}
