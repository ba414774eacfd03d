//! A latency histogram with the fixed buckets of `Stats`.

use std::time::Duration;

use bytes::BytesMut;
use generation_proto::diagnostics::BUCKETS_US;

use super::stats;

/// Counts per bucket, not cumulative, and the sum of the durations.
#[derive(Debug, Clone, Copy, Default)]
pub struct Histogram {
    counts: [u64; BUCKETS_US.len() + 1],
    sum_us: u64,
}

impl Histogram {
    /// Records a sample that stands for `weight` events.
    #[inline]
    pub fn record(&mut self, duration: Duration, weight: u64) {
        let us = duration.as_micros() as u64;
        // Most samples are short, so this is cheaper than a binary search.
        let bucket = BUCKETS_US.iter().position(|bound| us <= *bound);
        self.counts[bucket.unwrap_or(BUCKETS_US.len())] += weight;
        self.sum_us = self.sum_us.wrapping_add(us.wrapping_mul(weight));
    }

    /// Appends `core.N.NAME.le_BOUND` for the buckets that are not empty, and `core.N.NAME.sum_us`.
    pub fn encode(&self, core: u16, name: &str, out: &mut BytesMut) {
        for (bucket, &count) in self.counts.iter().enumerate().filter(|(_, count)| **count > 0) {
            let bound = BUCKETS_US.get(bucket).map_or_else(|| "inf".to_owned(), u64::to_string);
            stats::encode_of_core(core, &format!("{name}.le_{bound}"), count, out);
        }
        stats::encode_of_core(core, &format!("{name}.sum_us"), self.sum_us, out);
    }
}
