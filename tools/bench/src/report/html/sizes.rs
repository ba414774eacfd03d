//! A page with the hit ratio of a cache against its size.

use plotters::prelude::*;

use super::{COLOURS, Curve, FONT, Section, draw_curves, escape, page, svg};
use crate::system::Environment;

/// Renders named curves of sizes in bytes and hit ratios from 0 to 1, and tables below them.
pub fn render(
    title: &str,
    environment: &Environment,
    curves: &[(&str, Vec<(u64, f64)>)],
    sections: &[Section],
) -> Result<String, String> {
    let curves = curves.iter().map(|(name, points)| Curve {
        name: (*name).to_owned(),
        points: points
            .iter()
            .map(|(bytes, ratio)| ((*bytes as f64).log2(), ratio * 100.0))
            .collect(),
    });
    let mut body = chart(&curves.collect::<Vec<_>>())?;
    for section in sections {
        section.write(&mut body);
    }
    Ok(page(&escape(title), environment, &body))
}

/// The label of a size with this logarithm to the base 2. Only powers of two have one.
#[allow(clippy::cast_sign_loss, reason = "clamped to 0 to 69")]
fn size_label(exponent: f64) -> String {
    if (exponent - exponent.round()).abs() > 1e-6 {
        return String::new();
    }
    let exponent = exponent.round().clamp(0.0, 69.0) as usize;
    let unit = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][exponent / 10];
    format!("{} {unit}", 1 << (exponent % 10))
}

fn chart(curves: &[Curve]) -> Result<String, String> {
    let sizes = || curves.iter().flat_map(|curve| &curve.points).map(|point| point.0);
    let left = sizes().reduce(f64::min).unwrap_or(0.0).floor();
    let right = sizes().fold(left + 1.0, f64::max).ceil();
    svg(curves, |area| {
        let mut chart = ChartBuilder::on(area)
            .margin(12)
            .margin_right(44)
            .x_label_area_size(40)
            .y_label_area_size(76)
            .build_cartesian_2d(left..right, 0.0..100.0)
            .map_err(|error| error.to_string())?;
        chart
            .configure_mesh()
            .x_desc("budget for entries")
            .y_desc("reads that hit")
            .x_labels(14)
            .x_label_formatter(&|x| size_label(*x))
            .y_label_formatter(&|y| format!("{y:.0} %"))
            .bold_line_style(RGBColor(215, 215, 215))
            .max_light_lines(0)
            .label_style((FONT, 13))
            .draw()
            .map_err(|error| error.to_string())?;
        draw_curves(&mut chart, curves)?;
        for (curve, colour) in curves.iter().zip(COLOURS) {
            let dots = curve.points.iter().map(|point| Circle::new(*point, 3, colour.filled()));
            chart.draw_series(dots).map_err(|error| error.to_string())?;
        }
        Ok(())
    })
}
