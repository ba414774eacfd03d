//! The hit ratio that the cluster would have with less memory or with more, from the [estimates](generation_engine::MissCurve) of all replicas.

use std::collections::BTreeMap;

use generation_engine::CURVE_SIZES;
use serde::Serialize;

use crate::survey::Survey;

/// The fewest sampled reads and keys for an estimate.
const MIN_SAMPLED_READS: u64 = 2_000;
const MIN_SAMPLED_KEYS: u64 = 300;

/// The field `hit_curve` of a status and of the console's overview.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct HitCurve {
    /// The recent reads, of which older ones count less.
    reads: u64,
    sampled_reads: u64,
    sampled_keys: u64,
    /// Empty if there are too few samples.
    points: Vec<Point>,
    message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
struct Point {
    /// In per cent of the present budget.
    memory_percent: u64,
    hit_ratio: f64,
}

impl HitCurve {
    /// `None` if no replica that evicts has been read lately.
    pub(crate) fn of(survey: &Survey) -> Option<Self> {
        let mut sums = BTreeMap::<&str, u64>::new();
        let mut keys = BTreeMap::<&str, u64>::new();
        for (name, value) in survey.nodes().flat_map(|node| survey.counters(node)) {
            match name.strip_prefix("shard.").and_then(|rest| rest.split_once(".curve.")) {
                // The replicas of a shard follow the same keys.
                Some((shard, "sampled_keys")) => _ = keys.insert(shard, value.max(*keys.get(shard).unwrap_or(&0))),
                Some((_, counter)) => *sums.entry(counter).or_default() += value,
                None => {}
            }
        }
        let sum = |counter: &str| sums.get(counter).copied().unwrap_or(0);
        let reads = sum("reads");
        let sampled_reads = sum("sampled_reads");
        let sampled_keys = keys.values().sum();
        #[expect(clippy::cast_precision_loss, reason = "it is an estimate")]
        let point = |memory_percent| Point {
            memory_percent,
            hit_ratio: 1.0 - sum(&format!("misses_at_{memory_percent}")) as f64 / reads as f64,
        };
        let percent = |memory_percent| format!("{:.1} %", 100.0 * point(memory_percent).hit_ratio);
        let (points, outlook) = if sampled_reads >= MIN_SAMPLED_READS && sampled_keys >= MIN_SAMPLED_KEYS {
            let outlook = format!(
                "half the memory would hit {}, and twice the memory {}",
                percent(50),
                percent(200)
            );
            (CURVE_SIZES.map(point).to_vec(), outlook)
        } else {
            let outlook = "there are too few samples to estimate what more or less memory would hit";
            (Vec::new(), outlook.to_owned())
        };
        (reads > 0).then(|| Self {
            reads,
            sampled_reads,
            sampled_keys,
            points,
            message: format!("{} of recent reads hit; {outlook}", percent(100)),
        })
    }

    /// Its line in a status.
    pub(crate) fn text(&self) -> String {
        format!("cache: {}\n", self.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two replicas of one shard, which have served the same number of reads.
    fn curve(sampled_keys: u64) -> Option<HitCurve> {
        let counters = [
            ("reads", 100_000),
            ("sampled_reads", 3_000),
            ("sampled_keys", sampled_keys),
            ("misses_at_50", 40_000),
            ("misses_at_100", 25_000),
            ("misses_at_200", 12_300),
        ];
        let counters = counters.map(|(name, value)| (format!("shard.0.curve.{name}"), value));
        let nodes = [1, 2].map(|node| (node, BTreeMap::from(counters.clone())));
        HitCurve::of(&Survey::of_nodes(nodes.into()))
    }

    #[test]
    fn the_estimate_needs_enough_samples() {
        let enough = curve(MIN_SAMPLED_KEYS).unwrap();
        let few = curve(MIN_SAMPLED_KEYS - 1).unwrap();
        assert_eq!(
            enough.text(),
            "cache: 75.0 % of recent reads hit; half the memory would hit 60.0 %, and twice the memory 87.7 %\n"
        );
        assert_eq!((enough.reads, enough.points.len()), (200_000, CURVE_SIZES.len()));
        assert!(
            few.points.is_empty()
                && few
                    .text()
                    .contains("75.0 % of recent reads hit; there are too few samples")
        );
        assert!(HitCurve::of(&Survey::of_counters(1, [("shard.0.hits", 5)])).is_none());
    }
}
