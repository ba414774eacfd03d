//! The metric families of one scrape. The values exist already, so this is a collector for `prometheus-client` and not its registry of atomics.

#![expect(clippy::cast_precision_loss, reason = "Prometheus stores doubles")]

use std::collections::BTreeMap;
use std::fmt;

use generation_proto::diagnostics::BUCKETS_US;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

/// Labels. Their values come from fixed sets or validated names, and need no escaping.
pub(super) type Labels<'a> = &'a [(&'static str, &'a str)];

#[derive(Debug, Default)]
struct Series {
    /// A histogram's sum.
    value: f64,
    /// Not cumulative.
    buckets: [u64; BUCKETS_US.len() + 1],
}

/// The series of one metric.
#[derive(Debug)]
pub(super) struct Family {
    help: &'static str,
    kind: MetricType,
    series: BTreeMap<Vec<(&'static str, String)>, Series>,
}

impl Family {
    pub(super) fn set(&mut self, labels: Labels<'_>, value: u64) {
        self.set_scaled(labels, value, 1);
    }

    /// Sets a series to `value / divisor`.
    pub(super) fn set_scaled(&mut self, labels: Labels<'_>, value: u64, divisor: u64) {
        self.series(labels).value = value as f64 / divisor as f64;
    }

    pub(super) fn add(&mut self, labels: Labels<'_>, value: u64) {
        self.series(labels).value += value as f64;
    }

    /// Raises a series to `value / divisor`, if it is lower.
    pub(super) fn raise(&mut self, labels: Labels<'_>, value: u64, divisor: u64) {
        let series = self.series(labels);
        series.value = series.value.max(value as f64 / divisor as f64);
    }

    /// Sets the part of a histogram that `Stats` calls `part`.
    pub(super) fn set_part(&mut self, labels: Labels<'_>, part: &str, value: u64) {
        let Some(bound) = part.strip_prefix("le_") else {
            return self.set_scaled(labels, value, 1_000_000);
        };
        let bound = bound.parse().unwrap_or(u64::MAX);
        self.series(labels).buckets[BUCKETS_US.partition_point(|other| *other < bound)] = value;
    }

    fn series(&mut self, labels: Labels<'_>) -> &mut Series {
        let labels = labels.iter().map(|(name, value)| (*name, (*value).to_owned()));
        self.series.entry(labels.collect()).or_default()
    }

    fn encode(&self, series: &Series, encoder: &mut MetricEncoder<'_>) -> fmt::Result {
        match self.kind {
            MetricType::Counter => encoder.encode_counter::<NoLabelSet, _, u64>(&series.value, None),
            MetricType::Histogram => {
                let bounds = BUCKETS_US.iter().map(|us| *us as f64 / 1e6).chain([f64::INFINITY]);
                let buckets: Vec<(f64, u64)> = bounds.zip(series.buckets).collect();
                encoder.encode_histogram::<NoLabelSet>(series.value, series.buckets.iter().sum(), &buckets, None)
            }
            _ => encoder.encode_gauge(&series.value),
        }
    }
}

/// By name, without the prefix `generation_` and a counter's suffix `_total`.
#[derive(Debug, Default)]
pub(super) struct Families(BTreeMap<&'static str, Family>);

impl Families {
    pub(super) fn counter(&mut self, name: &'static str, help: &'static str) -> &mut Family {
        self.family(MetricType::Counter, name, help)
    }

    pub(super) fn gauge(&mut self, name: &'static str, help: &'static str) -> &mut Family {
        self.family(MetricType::Gauge, name, help)
    }

    pub(super) fn histogram(&mut self, name: &'static str, help: &'static str) -> &mut Family {
        self.family(MetricType::Histogram, name, help)
    }

    pub(super) fn family(&mut self, kind: MetricType, name: &'static str, help: &'static str) -> &mut Family {
        let series = BTreeMap::new();
        self.0.entry(name).or_insert(Family { help, kind, series })
    }

    pub(super) fn encode(self) -> String {
        let mut registry = Registry::with_prefix("generation");
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry).expect("invariant: writing to a string does not fail");
        text
    }
}

impl Collector for Families {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (name, family) in &self.0 {
            let mut encoder = encoder.encode_descriptor(name, family.help, None, family.kind)?;
            for (labels, series) in &family.series {
                if labels.is_empty() {
                    family.encode(series, &mut encoder)?;
                } else {
                    family.encode(series, &mut encoder.encode_family(labels)?)?;
                }
            }
        }
        Ok(())
    }
}
