//! A page of runs of different sizes: what everything costs against how many nodes there are, as charts and as tables.
//!
//! Charts are inline SVG with both axes logarithmic, so that a cost that grows with the nodes is a line, and a steeper one with their square.
//! Nothing is loaded from anywhere, and nothing runs.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::{Outcome, PHASES, Phase, Sent};

/// Width and height of a chart, and what its axes take on the left and below.
const SIZE: (f64, f64) = (860.0, 340.0);
const AXES: (f64, f64) = (70.0, 34.0);

/// Colours that can be told apart without red against green (Okabe and Ito).
const COLOURS: [&str; 8] = [
    "#0072b2", "#e69f00", "#009e73", "#cc79a7", "#d55e00", "#56b4e9", "#505050", "#b8a800",
];

const STYLE: &str = "body{font:15px/1.5 system-ui,sans-serif;max-width:940px;margin:2rem auto;padding:0 1rem}\
    table{border-collapse:collapse;font-variant-numeric:tabular-nums}td,th{padding:.2rem .6rem;text-align:right;border-bottom:1px solid #ddd}\
    td:first-child,th:first-child{text-align:left}svg{width:100%;height:auto;font-size:12px}figure{margin:1rem 0}\
    figcaption span{margin-right:1.2rem;white-space:nowrap}small{color:#666}";

/// Values by the number of nodes.
type Curves = BTreeMap<String, BTreeMap<usize, f64>>;

/// Draws a page of what runs have come to. Of two of one size the later counts.
pub fn draw(outcomes: &[Outcome]) -> String {
    let mut body = String::new();
    for (title, unit, of) in charts() {
        let mut curves = Curves::new();
        for outcome in outcomes {
            for phase in &outcome.phases {
                for (name, value) in of(phase) {
                    curves.entry(name).or_default().insert(outcome.setup.nodes, value);
                }
            }
        }
        let _ = write!(body, "<h2>{title}</h2>{}", chart(&curves, unit));
    }
    for outcome in outcomes {
        let setup = &outcome.setup;
        let _ = write!(
            body,
            "<h2>{} nodes</h2><p>{} zones, {} shards, {} clients, seed {}: {:.0} simulated seconds in {:.0} s of processor time</p>",
            setup.nodes, setup.zones, setup.shards, setup.clients, setup.seed, outcome.simulated_s, outcome.cpu_s
        );
        table(&mut body, outcome);
    }
    body.push_str("<h2>Phases</h2>");
    for (name, about) in PHASES {
        let _ = write!(body, "<p>{name}: {about}</p>");
    }
    format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"><title>Cost against size</title><style>{STYLE}</style></head>\
         <body><h1>Cost against size</h1><p><small>Simulated clusters of whole nodes that beat, ping and gossip once a second. Times are \
         simulated; processor time and memory are this machine's.</small></p>{body}</body></html>\n"
    )
}

/// What is drawn: a title, a unit, and the curves that a phase has a point of.
type Chart = (&'static str, &'static str, fn(&Phase) -> Vec<(String, f64)>);

fn charts() -> [Chart; 6] {
    [
        ("How long it takes", "ms", |phase| {
            let took = phase.took_ms.iter();
            took.map(|(what, ms)| (format!("{}: {what}", phase.name), *ms))
                .collect()
        }),
        ("What a node sends, gossip included", "bytes/s", |phase| {
            vec![(phase.name.clone(), phase.per_node.bytes + phase.per_node.gossip_bytes)]
        }),
        ("What a node sends to nodes and clients", "datagrams/s", |phase| {
            vec![(phase.name.clone(), phase.per_node.datagrams)]
        }),
        ("What the controller's leader sends", "datagrams/s", |phase| {
            vec![(phase.name.clone(), phase.controller.datagrams)]
        }),
        ("Processor time of the controller's leader", "ms/s", |phase| {
            vec![(phase.name.clone(), phase.controller.cpu_ms)]
        }),
        ("What the simulation takes", "", |phase| {
            vec![
                (format!("{}: CPU seconds", phase.name), phase.cpu_s),
                ("memory, MB".to_owned(), phase.memory_bytes as f64 / 1e6),
            ]
        }),
    ]
}

fn table(body: &mut String, outcome: &Outcome) {
    body.push_str(
        "<table><tr><th></th><th>simulated s</th><th>datagrams/s a node</th><th>bytes/s a node</th><th>gossip bytes/s a node</th>\
         <th>CPU ms/s a node</th><th>controller: datagrams/s</th><th>CPU ms/s</th><th>records</th></tr>",
    );
    for phase in &outcome.phases {
        let Sent {
            datagrams,
            bytes,
            gossip_bytes,
            cpu_ms,
            ..
        } = phase.per_node;
        let _ = write!(
            body,
            "<tr><td>{}</td><td>{:.1}</td><td>{datagrams:.0}</td><td>{bytes:.0}</td><td>{gossip_bytes:.0}</td><td>{cpu_ms:.2}</td>\
             <td>{:.0}</td><td>{:.2}</td><td>{}</td></tr>",
            phase.name, phase.simulated_s, phase.controller.datagrams, phase.controller.cpu_ms, phase.records
        );
    }
    body.push_str("</table><table>");
    for phase in &outcome.phases {
        for (what, ms) in &phase.took_ms {
            let _ = write!(
                body,
                "<tr><td>{}: {what}</td><td>{:.2} s</td></tr>",
                phase.name,
                ms / 1e3
            );
        }
    }
    body.push_str("</table>");
}

/// A chart of curves over the number of nodes. What is not above zero is left out.
fn chart(curves: &Curves, unit: &str) -> String {
    let points = || curves.values().flatten().filter(|(_, value)| **value > 0.0);
    let across = bounds(points().map(|(nodes, _)| *nodes as f64), 1.25);
    let up = bounds(points().map(|(_, value)| *value), 1.5);
    let width = SIZE.0 - AXES.0 - 20.0;
    let height = SIZE.1 - AXES.1 - 10.0;
    let x = |value: f64| AXES.0 + width * (value / across.0).ln() / (across.1 / across.0).ln();
    let y = |value: f64| 10.0 + height * (1.0 - (value / up.0).ln() / (up.1 / up.0).ln());
    let mut svg = format!("<svg viewBox=\"0 0 {} {}\">", SIZE.0, SIZE.1);
    let bottom = SIZE.1 - AXES.1;
    for line in decades(up) {
        let at = y(line);
        let _ = write!(
            svg,
            "<path d=\"M{:.1} {at:.1}H{:.1}\" stroke=\"#ddd\"/><text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\">{}</text>",
            AXES.0,
            SIZE.0 - 20.0,
            AXES.0 - 6.0,
            at + 4.0,
            short(line)
        );
    }
    let mut sizes: Vec<usize> = points().map(|(nodes, _)| *nodes).collect();
    sizes.sort_unstable();
    sizes.dedup();
    for nodes in sizes {
        let at = x(nodes as f64);
        let _ = write!(
            svg,
            "<path d=\"M{at:.1} 10V{bottom:.1}\" stroke=\"#eee\"/><text x=\"{at:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{nodes}</text>",
            bottom + 16.0
        );
    }
    let mut legend = String::new();
    for (place, (name, values)) in curves.iter().enumerate() {
        let colour = COLOURS[place % COLOURS.len()];
        // With more curves than colours the second time round is dashed.
        let dash = if place < COLOURS.len() {
            ""
        } else {
            " stroke-dasharray=\"5 4\""
        };
        let _ = write!(legend, "<span style=\"color:{colour}\">&#9644; {name}</span> ");
        let values = values.iter().filter(|(_, value)| **value > 0.0);
        let points: Vec<(f64, f64)> = values.map(|(nodes, value)| (x(*nodes as f64), y(*value))).collect();
        let line: Vec<String> = points.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
        let _ = write!(
            svg,
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\"{dash}/>",
            line.join(" ")
        );
        for (x, y) in points {
            let _ = write!(svg, "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3\" fill=\"{colour}\"/>");
        }
    }
    let _ = write!(svg, "<text x=\"4\" y=\"{:.1}\">{unit}</text></svg>", bottom + 16.0);
    format!("<figure><figcaption>{legend}</figcaption>{svg}</figure>")
}

/// What holds all values, with some room: a factor on both sides.
fn bounds(values: impl Iterator<Item = f64> + Clone, room: f64) -> (f64, f64) {
    let low = values.clone().fold(f64::INFINITY, f64::min);
    let high = values.fold(0.0, f64::max);
    if high > 0.0 {
        (low / room, high * room)
    } else {
        (1.0, 10.0)
    }
}

/// The powers of ten within bounds, with their doubles and fivefolds where there are few.
fn decades((low, high): (f64, f64)) -> Vec<f64> {
    let powers = (-6..12).map(|power| 10_f64.powi(power));
    let is_wide = high / low > 1e3;
    let steps: &[f64] = if is_wide { &[1.0] } else { &[1.0, 2.0, 5.0] };
    let lines = powers.flat_map(|power| steps.iter().map(move |step| power * step));
    lines.filter(|line| (low..=high).contains(line)).collect()
}

fn short(value: f64) -> String {
    match value {
        value if value >= 1e9 => format!("{} G", value / 1e9),
        value if value >= 1e6 => format!("{} M", value / 1e6),
        value if value >= 1e3 => format!("{} k", value / 1e3),
        value => format!("{}", (value * 1e6).round() / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::large::LargeSetup;

    fn outcome(nodes: usize) -> Outcome {
        let phase = |(name, _): &(&str, &str)| Phase {
            name: (*name).to_owned(),
            took_ms: [("all".to_owned(), nodes as f64)].into(),
            simulated_s: 1.0,
            per_node: Sent {
                bytes: 10.0 * nodes as f64,
                ..Sent::default()
            },
            controller: Sent::default(),
            records: 3,
            took_s: 0.5,
            cpu_s: 0.4,
            memory_bytes: 1 << 30,
        };
        Outcome {
            setup: LargeSetup {
                nodes,
                ..LargeSetup::default()
            },
            phases: PHASES.iter().map(phase).collect(),
            simulated_s: 6.0,
            took_s: 3.0,
            cpu_s: 2.4,
        }
    }

    #[test]
    fn a_page_has_every_size_on_its_charts_and_a_table_of_each() {
        let page = draw(&[outcome(30), outcome(300)]);
        assert_eq!(page.matches("<svg").count(), charts().len());
        assert_eq!(page.matches("<h2>30 nodes</h2>").count(), 1);
        assert!(page.contains(">300</text>") && page.contains("idle: all"));
        assert!(!page.contains("NaN") && !page.contains("inf"));
    }

    #[test]
    fn lines_are_drawn_at_round_numbers_within_bounds() {
        assert_eq!(decades((0.9, 11.0)), [1.0, 2.0, 5.0, 10.0]);
        assert_eq!(decades((50.0, 2e6)), [100.0, 1e3, 1e4, 1e5, 1e6]);
        assert_eq!(short(20_000.0), "20 k");
    }
}
