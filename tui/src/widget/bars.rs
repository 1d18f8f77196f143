//! Sparklines and gauges rendered as text.
//!
//! The newest values are on the right. A gap in the data is drawn as a blank, not as a low bar.

use crate::theme::Theme;

/// Renders the last `width` values as one row, scaled to `top`, or to the largest value if `top` is `None`.
pub fn sparkline(theme: &Theme, values: &[Option<f64>], width: usize, top: Option<f64>) -> String {
    let values = &values[values.len().saturating_sub(width)..];
    let top = top.unwrap_or_else(|| values.iter().flatten().copied().fold(0.0, f64::max));
    // Draw at least the lowest bar, so that zero is distinguishable from a gap. Omit the highest, which would
    // merge with the row above.
    let bar = |value: f64| theme.bars()[((value / top * 7.0).round() as usize).clamp(1, 7) - 1];
    format!("{:>width$}", values.iter().map(|value| value.map_or(' ', bar)).collect::<String>())
}

/// Renders a horizontal bar of `width` cells, filled to the fraction `share`.
pub fn gauge(theme: &Theme, share: f64, width: usize) -> String {
    let (full, empty) = if theme.ascii { ('#', '.') } else { ('■', '·') };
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
        assert_eq!(sparkline(&THEME, &values, 4, None), "▁ ▄▇");
        assert_eq!(sparkline(&THEME, &values[3..], 4, None), "  ▄▇");
        assert_eq!(sparkline(&THEME, &[Some(0.0)], 1, None), "▁");
    }

    #[test]
    fn gauge_fills_proportionally_and_clamps() {
        assert_eq!(gauge(&THEME, 0.5, 4), "■■··");
        assert_eq!(gauge(&THEME, 7.0, 2), "■■");
    }
}
