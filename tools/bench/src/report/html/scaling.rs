//! The page of a scaling test: the highest rate by the cores of the cluster, against the linear ideal.

use std::collections::BTreeMap;

use plotters::prelude::*;

use super::{COLOURS, Curve, FONT, Section, draw_curves, escape, page, round_number, svg, test_verdict};
use crate::system::Environment;

/// The result of one cluster.
#[derive(Clone, Copy, Debug)]
pub struct Point {
    /// Number of nodes.
    pub nodes: u64,
    /// Cores of each node.
    pub cores: u16,
    /// The highest rate, in operations a second.
    pub rate_per_s: f64,
    /// Whether something other than the cluster may have limited the rate.
    pub is_marked: bool,
}

impl Point {
    fn position(&self) -> (f64, f64) {
        (self.nodes as f64 * f64::from(self.cores), self.rate_per_s)
    }
}

/// Renders the verdict, the chart, and tables below it. The ideal passes through the first point.
pub fn render(
    title: &str,
    environment: &Environment,
    failed_because: &[String],
    points: &[Point],
    sections: &[Section],
) -> Result<String, String> {
    let mut body = test_verdict(failed_because);
    body += &match points.first() {
        Some(first) => {
            chart(first, points)?
                + "<p class=\"small\">A hollow point does not show the cluster's own limit. The table gives the reason.</p>"
        }
        None => "<p>No step found a rate within the bound.</p>".to_owned(),
    };
    for section in sections {
        section.write(&mut body);
    }
    Ok(page(&escape(title), environment, &body))
}

fn chart(first: &Point, points: &[Point]) -> Result<String, String> {
    let mut by_cores: BTreeMap<u16, Vec<Point>> = BTreeMap::new();
    for point in points {
        by_cores.entry(point.cores).or_default().push(*point);
    }
    let right = points.iter().map(|point| point.position().0).fold(0.0, f64::max) + 1.0;
    let ideal = first.rate_per_s / first.position().0 * right;
    let top = points.iter().map(|point| point.rate_per_s).fold(ideal, f64::max) * 1.05;
    let mut curves = vec![Curve {
        name: "linear ideal".to_owned(),
        points: vec![(0.0, 0.0), (right, ideal)],
    }];
    curves.extend(by_cores.iter().map(|(cores, points)| Curve {
        name: format!("{cores}-core nodes"),
        points: points.iter().map(Point::position).collect(),
    }));
    svg(&curves, |area| {
        let mut chart = ChartBuilder::on(area)
            .margin(12)
            .x_label_area_size(40)
            .y_label_area_size(76)
            .build_cartesian_2d(0.0..right, 0.0..top)
            .map_err(|error| error.to_string())?;
        chart
            .configure_mesh()
            .x_desc("cores of all nodes")
            .y_desc("operations/s")
            .x_label_formatter(&|x| round_number(*x))
            .y_label_formatter(&|y| round_number(*y))
            .bold_line_style(RGBColor(215, 215, 215))
            .max_light_lines(0)
            .label_style((FONT, 13))
            .draw()
            .map_err(|error| error.to_string())?;
        draw_curves(&mut chart, &curves)?;
        for (points, colour) in by_cores.values().zip(COLOURS.into_iter().cycle().skip(1)) {
            let circles = points.iter().flat_map(|point| {
                let inside = if point.is_marked { WHITE } else { colour };
                [(6, colour), (4, inside)].map(|(radius, fill)| Circle::new(point.position(), radius, fill.filled()))
            });
            chart.draw_series(circles).map_err(|error| error.to_string())?;
        }
        Ok(())
    })
}
