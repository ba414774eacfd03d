//! What the nodes use over time, as one SVG image with a panel for each resource.

use std::error::Error;
use std::time::Duration;

use plotters::coord::Shift;
use plotters::prelude::*;

use crate::events::Happened;
use crate::site::NODES;
use crate::usage::{MIB, Resource, Sample};

const SIZE: (u32, u32) = (1_100, 900);

/// Distinguishable without red against green (Okabe and Ito).
const COLOURS: [RGBColor; NODES] = [
    RGBColor(0, 114, 178),
    RGBColor(230, 159, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
];
const MARK: RGBColor = RGBColor(130, 130, 130);

pub(crate) fn draw(samples: &[Sample], events: &[Happened], limit_bytes: u64) -> Result<String, String> {
    let mut svg = String::new();
    let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
    let drawn = (|| -> Result<(), Box<dyn Error>> {
        area.fill(&WHITE)?;
        for (resource, part) in Resource::ALL
            .into_iter()
            .zip(area.split_evenly((Resource::ALL.len(), 1)))
        {
            let limit = (resource == Resource::Memory).then_some(limit_bytes as f64 / MIB);
            panel(&part, resource, samples, events, limit)?;
        }
        Ok(area.present()?)
    })();
    drop(area);
    drawn.map_err(|error| format!("cannot draw the chart: {error}"))?;
    Ok(svg)
}

fn panel(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    resource: Resource,
    samples: &[Sample],
    events: &[Happened],
    limit: Option<f64>,
) -> Result<(), Box<dyn Error>> {
    let minutes = |at: Duration| at.as_secs_f64() / 60.0;
    let point = |sample: &Sample| (minutes(sample.at), sample.used[resource as usize]);
    let end = samples.last().map_or(1.0, |last| minutes(last.at));
    let top = 1.15
        * samples
            .iter()
            .map(|sample| point(sample).1)
            .chain(limit)
            .fold(1.0, f64::max);
    let mut chart = ChartBuilder::on(area)
        .margin(12)
        .x_label_area_size(36)
        .y_label_area_size(64)
        .build_cartesian_2d(0.0..end, 0.0..top)?;
    let mut mesh = chart.configure_mesh();
    mesh.disable_mesh().x_desc("minutes").y_desc(resource.name()).draw()?;
    for (event, height) in events.iter().zip([1.0, 0.95, 0.9].into_iter().cycle()) {
        let at = minutes(event.at);
        chart.draw_series(LineSeries::new([(at, 0.0), (at, top)], MARK.mix(0.4)))?;
        chart.draw_series([Text::new(event.name, (at, height * top), ("sans-serif", 13))])?;
    }
    if let Some(limit) = limit {
        chart.draw_series(LineSeries::new([(0.0, limit), (end, limit)], MARK))?;
    }
    for (node, colour) in COLOURS.into_iter().enumerate() {
        let points = samples.iter().filter(|sample| sample.node == node).map(point);
        chart
            .draw_series(LineSeries::new(points, colour))?
            .label(format!("node {}", node + 1))
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 16, y)], colour));
    }
    let mut legend = chart.configure_series_labels();
    Ok(legend.position(SeriesLabelPosition::LowerRight).draw()?)
}
