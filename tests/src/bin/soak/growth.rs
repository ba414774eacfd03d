//! Whether what a node uses keeps growing.
//!
//! The calm is cut into parts under the same load, and their medians are compared. A snapshot or a burst moves no median, and a single step
//! to a new level is no trend.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use crate::site::NODES;
use crate::usage::{Resource, Sample};

pub(crate) const PARTS: u32 = 3;

/// One resource of one node.
#[derive(Debug)]
pub(crate) struct Trend {
    node: usize,
    resource: Resource,
    /// By part.
    medians: Vec<f64>,
    /// Of the whole run.
    peak: f64,
}

impl Trend {
    /// Whether each part uses more than the one before it, by more than chance explains.
    pub(crate) fn keeps_growing(&self) -> bool {
        let noise = match self.resource {
            Resource::Memory | Resource::Descriptors => 3.0,
            // A segment of the journal.
            Resource::Disk => 32.0,
        };
        self.medians.is_sorted_by(|before, after| before + noise < *after)
    }
}

impl fmt::Display for Trend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.node + 1;
        let name = self.resource.name();
        let peak = self.peak;
        write!(
            f,
            "node {node}, {name}: at most {peak:.0}; medians in the calm {:.0?}",
            self.medians
        )
    }
}

/// Those of the nodes that have samples in every part.
pub(crate) fn trends(samples: &[Sample], calm: &Range<Duration>) -> Vec<Trend> {
    let length = calm.end.saturating_sub(calm.start) / PARTS;
    let trend = |resource: Resource, node: usize| {
        let own = || samples.iter().filter(move |sample| sample.node == node);
        let used = |sample: &Sample| sample.used[resource as usize];
        let median = |part: u32| {
            let times = calm.start + length * part..calm.start + length * (part + 1);
            let mut values: Vec<f64> = own().filter(|sample| times.contains(&sample.at)).map(used).collect();
            values.sort_by(f64::total_cmp);
            values.get(values.len() / 2).copied()
        };
        Some(Trend {
            node,
            resource,
            medians: (0..PARTS).map(median).collect::<Option<_>>()?,
            peak: own().map(used).fold(0.0, f64::max),
        })
    };
    let of_nodes = |resource| (0..NODES).filter_map(move |node| trend(resource, node));
    Resource::ALL.into_iter().flat_map(of_nodes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether memory that is so many MiB in each minute of an hour keeps growing.
    fn grows(memory: impl Fn(u32) -> u32) -> bool {
        let sample = |minute: u32| Sample {
            at: Duration::from_mins(minute.into()),
            node: 0,
            used: [memory(minute).into(), 0.0, 0.0],
            peak_bytes: 0,
        };
        let samples: Vec<Sample> = (0..60).map(sample).collect();
        let trends = trends(&samples, &(Duration::from_mins(36)..Duration::from_hours(1)));
        assert_eq!(trends.len(), Resource::ALL.len());
        trends.iter().any(Trend::keeps_growing)
    }

    #[test]
    fn a_slow_leak_is_found_under_a_drifting_load_and_nothing_else_is() {
        let drift = |minute: u32| 300 + 10 * (minute % 8);
        assert!(grows(|minute| drift(minute) + minute / 2));
        assert!(!grows(drift));
        assert!(!grows(|minute| drift(minute) + 5 * minute.min(36)), "it has filled");
        assert!(
            !grows(|minute| drift(minute) + 50 * u32::from(minute >= 44)),
            "one step"
        );
        assert!(
            !grows(|minute| if minute % 8 == 0 { 10 * minute } else { 300 }),
            "bursts"
        );
    }
}
