//! Several sweeps in one SVG image that needs no page: latency against the offered load.

use plotters::prelude::*;

use super::{COLOURS, Curve, FONT, OFFERED, SIZE, draw_latency, round_number, steps_of};
use crate::report::Report;

/// The legend's columns, and the size of one entry in pixels.
const COLUMNS: usize = 2;
const ENTRY: (u32, u32) = (SIZE.0 / 2, 20);

const PANELS: [(&str, f64); 2] = [("median latency", 0.5), ("p99 of latency", 0.99)];

/// Draws a curve for each labelled report. A curve ends where so many operations fail that the percentile is one of them.
///
/// # Errors
/// A report is no sweep, or the plotting crate cannot draw.
pub fn draw(reports: &[(String, Report)]) -> Result<String, String> {
    let mut sweeps = Vec::new();
    for (label, report) in reports {
        let steps = match report {
            Report::Runs { runs, .. } => steps_of(runs),
            Report::Comparison { .. } => Vec::new(),
        };
        if steps.is_empty() {
            return Err(format!(
                "{label} has no valid run at a fixed rate: pass reports of `sweep`"
            ));
        }
        sweeps.push((label, steps));
    }
    let rates = || sweeps.iter().flat_map(|(_, steps)| steps).map(|(rate, _)| *rate);
    let across = rates().fold(f64::MAX, f64::min) / 1.1..rates().fold(1.0, f64::max) * 1.1;
    let legend_height = ENTRY.1 * (sweeps.len().div_ceil(COLUMNS) as u32 + 1);

    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, (SIZE.0, SIZE.1 + legend_height)).into_drawing_area();
        area.fill(&WHITE).map_err(|error| error.to_string())?;
        let (legend, panels) = area.split_vertically(legend_height);
        for (place, ((label, _), colour)) in sweeps.iter().zip(COLOURS).enumerate() {
            let [x, y] = [(place % COLUMNS) as u32 * ENTRY.0, (place / COLUMNS) as u32 * ENTRY.1].map(u32::cast_signed);
            let entry = EmptyElement::at((x + 60, y + 12))
                + Rectangle::new([(0, 3), (20, 8)], colour.filled())
                + Text::new((*label).clone(), (28, 0), (FONT, 15));
            legend.draw(&entry).map_err(|error| error.to_string())?;
        }
        for (panel, (measure, quantile)) in panels.split_evenly((1, PANELS.len())).iter().zip(PANELS) {
            let curves = sweeps.iter().map(|(label, steps)| Curve {
                name: (*label).clone(),
                points: steps
                    .iter()
                    .map(|(rate, run)| (*rate, run.latency_us(quantile)))
                    .collect(),
            });
            let curves: Vec<_> = curves.collect();
            draw_latency(
                panel,
                &curves,
                across.clone().log_scale(),
                [OFFERED, measure],
                round_number,
            )?;
        }
        area.present().map_err(|error| error.to_string())?;
    }
    Ok(svg)
}
