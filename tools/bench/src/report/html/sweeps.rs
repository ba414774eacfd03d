//! Several sweeps in one SVG image that needs no page: latency against the offered load.

use plotters::prelude::*;

use super::{COLOURS, Curve, FONT, OFFERED, SIZE, bounds, latency_axes, round_number, steps_of};
use crate::report::Report;

/// The heights of the title and of a line of the legend, in pixels.
const TITLE_HEIGHT: u32 = 36;
const LEGEND_LINE_HEIGHT: u32 = 20;

/// The lengths of the dashes and the gaps of the curves that share a colour. The first is solid.
const DASHES: [(u32, u32); 4] = [(2 * SIZE.0, 1), (9, 4), (3, 3), (18, 8)];

const PANELS: [(&str, f64); 2] = [("median latency", 0.5), ("p99 of latency", 0.99)];

/// Draws a curve for each labelled report, with both panels on one scale. A curve ends where so many operations fail that the percentile is one of them.
///
/// # Errors
/// A report is no sweep, or the plotting crate cannot draw.
pub fn draw(reports: &[(String, Report)], title: &str) -> Result<String, String> {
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
    let curves: Vec<Curve> = PANELS
        .iter()
        .flat_map(|(_, quantile)| {
            sweeps.iter().map(|(label, steps)| Curve {
                name: (*label).clone(),
                points: steps
                    .iter()
                    .map(|(rate, run)| (*rate, run.latency_us(*quantile)))
                    .collect(),
            })
        })
        .collect();
    let strokes = strokes(sweeps.iter().map(|(label, _)| label.as_str()));
    let head_height = TITLE_HEIGHT + LEGEND_LINE_HEIGHT * sweeps.len() as u32;

    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, (SIZE.0, head_height + SIZE.1)).into_drawing_area();
        area.fill(&WHITE).map_err(|error| error.to_string())?;
        let (head, panels) = area.split_vertically(head_height);
        let text = Text::new(title.to_owned(), (88, 10), (FONT, 20));
        head.draw(&text).map_err(|error| error.to_string())?;
        for (place, ((label, _), stroke)) in (0..).zip(sweeps.iter().zip(&strokes)) {
            let y = (TITLE_HEIGHT + place * LEGEND_LINE_HEIGHT).cast_signed();
            for sample in stroke.through(vec![(88, y + 6), (132, y + 6)]) {
                head.draw(&sample).map_err(|error| error.to_string())?;
            }
            let text = Text::new((*label).clone(), (142, y), (FONT, 15));
            head.draw(&text).map_err(|error| error.to_string())?;
        }
        let panels = panels.split_evenly((1, PANELS.len()));
        for ((panel, (measure, _)), own) in panels.iter().zip(PANELS).zip(curves.chunks(sweeps.len())) {
            let across = across.clone().log_scale();
            let mut chart = latency_axes(panel, across, bounds(&curves), [OFFERED, measure], round_number)?;
            for (curve, stroke) in own.iter().zip(&strokes) {
                let points = curve.points.iter().copied().take_while(|point| point.1.is_finite());
                let points: Vec<_> = points.collect();
                let dots = points
                    .iter()
                    .map(|point| Circle::new(*point, 2, stroke.colour.filled()));
                chart.draw_series(dots).map_err(|error| error.to_string())?;
                chart
                    .draw_series(stroke.through(points))
                    .map_err(|error| error.to_string())?;
            }
        }
        area.present().map_err(|error| error.to_string())?;
    }
    Ok(svg)
}

/// How a curve is drawn.
#[derive(Debug, PartialEq)]
struct Stroke {
    colour: RGBColor,
    dashes: (u32, u32),
}

impl Stroke {
    fn through<P: Clone>(&self, points: Vec<P>) -> DashedLineSeries<std::vec::IntoIter<P>, u32> {
        DashedLineSeries::new(points, self.dashes.0, self.dashes.1, self.colour.stroke_width(2))
    }
}

/// Gives labels with the same first word one colour, for as long as there are dashes to tell them apart.
fn strokes<'a>(labels: impl Iterator<Item = &'a str>) -> Vec<Stroke> {
    let mut families: Vec<(&str, usize)> = Vec::new();
    let stroke = |label: &'a str| {
        let word = label.split([' ', ',']).next().unwrap_or(label);
        let known = families
            .iter()
            .position(|&(name, count)| name == word && count < DASHES.len());
        let place = known.unwrap_or_else(|| {
            families.push((word, 0));
            families.len() - 1
        });
        families[place].1 += 1;
        Stroke {
            colour: COLOURS[place % COLOURS.len()],
            dashes: DASHES[families[place].1 - 1],
        }
    };
    labels.map(stroke).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_set_ups_of_a_store_share_a_colour_and_no_two_curves_look_alike() {
        let labels = ["A, one", "B", "A, two", "A 3", "A 4", "A 5", "B 2"];
        let strokes = strokes(labels.into_iter());
        assert_eq!(
            [strokes[2].colour, strokes[6].colour],
            [strokes[0].colour, strokes[1].colour]
        );
        assert_ne!(strokes[0].colour, strokes[1].colour);
        assert!((1..labels.len()).all(|place| !strokes[..place].contains(&strokes[place])));
    }
}
