//! Ratios as one SVG image: a bar for each, to the right of 1 for a win and to the left for a loss, on a logarithmic scale.
//! One within the noise is grey.

use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

/// Sizes in pixels.
const WIDTH: i32 = 980;
const LABEL_WIDTH: i32 = 500;
const HEAD: i32 = 56;
const LINE: i32 = 19;
/// Room for the figure at the end of a bar.
const MARGIN: f64 = 44.0;

/// Distinguishable without red against green (Okabe and Ito).
const WIN: RGBColor = RGBColor(0, 114, 178);
const LOSS: RGBColor = RGBColor(213, 94, 0);
const NO_VERDICT: RGBColor = RGBColor(160, 160, 160);
const GRID: RGBColor = RGBColor(215, 215, 215);

/// One ratio. Above 1 it is a win.
pub(super) struct Bar {
    pub(super) label: String,
    pub(super) ratio: f64,
    pub(super) is_noise: bool,
    /// The ratio, as the tables print it.
    pub(super) figure: String,
}

/// Draws the bars in their order, or gives the plotting crate's error.
pub(super) fn draw(title: &str, bars: &[Bar]) -> Result<String, String> {
    let height = HEAD + LINE * i32::try_from(bars.len() + 1).map_err(|error| error.to_string())?;
    let exponents = || bars.iter().map(|bar| bar.ratio.log10());
    let low = exponents().fold(-0.5, f64::min);
    let high = exponents().fold(0.5, f64::max);
    let scale = (f64::from(WIDTH - LABEL_WIDTH) - 2.0 * MARGIN) / (high - low);
    let x_of = |ratio: f64| LABEL_WIDTH + (MARGIN + (ratio.log10() - low) * scale).round() as i32;
    let style = |size: i32, side| TextStyle::from(("sans-serif", size)).pos(Pos::new(side, VPos::Center));

    let mut svg = String::new();
    let area = SVGBackend::with_string(&mut svg, (WIDTH.unsigned_abs(), height.unsigned_abs())).into_drawing_area();
    let drawn = (|| {
        area.fill(&WHITE)?;
        area.draw_text(title, &style(18, HPos::Center), (WIDTH / 2, 16))?;
        let ticks = [0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0_f64];
        for tick in ticks.into_iter().filter(|tick| (low..=high).contains(&tick.log10())) {
            let x = x_of(tick);
            area.draw(&PathElement::new([(x, HEAD - 4), (x, height - LINE)], GRID))?;
            area.draw_text(&tick.to_string(), &style(15, HPos::Center), (x, HEAD - 14))?;
        }
        for (bar, y) in bars.iter().zip((HEAD + LINE / 2..).step_by(LINE as usize)) {
            let (colour, side, gap) = if bar.ratio < 1.0 {
                (LOSS, HPos::Right, -5)
            } else {
                (WIN, HPos::Left, 5)
            };
            let colour = if bar.is_noise { NO_VERDICT } else { colour };
            let end = x_of(bar.ratio);
            let left = end.min(x_of(1.0));
            let right = end.max(x_of(1.0));
            area.draw(&Rectangle::new([(left, y - 6), (right, y + 6)], colour.filled()))?;
            area.draw_text(&bar.label, &style(15, HPos::Right), (LABEL_WIDTH, y))?;
            area.draw_text(&bar.figure, &style(15, side), (end + gap, y))?;
        }
        area.present()
    })();
    drop(area);
    drawn.map_err(|error| error.to_string())?;
    Ok(svg)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wins_and_losses_differ_in_colour_and_labels_stay_text() {
        let bar = |label: &str, ratio: f64| Bar {
            label: label.to_owned(),
            ratio,
            is_noise: false,
            figure: ratio.to_string(),
        };
        let svg = draw("title", &[bar("<b>", 0.25), bar("two", 4.0), bar("three", 70.0)]).unwrap();
        assert_eq!((svg.matches("#D55E00").count(), svg.matches("#0072B2").count()), (1, 2));
        assert!(svg.contains("&lt;b&gt;") && svg.contains("0.25"), "{svg}");
    }
}
