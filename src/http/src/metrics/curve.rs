//! The miss-ratio curve of this node's replicas. Its gauges can be summed over the nodes.

use generation_proto::reply::Stat;

use super::families::Families;

pub(super) fn translate(stats: &[Stat<'_>], out: &mut Families) {
    let counters = stats.iter().filter_map(|stat| {
        let (_, name) = stat.name.strip_prefix("shard.")?.split_once(".curve.")?;
        Some((name, stat.value))
    });
    for (name, value) in counters {
        if let Some(percent) = name.strip_prefix("misses_at_") {
            let help = "Recent reads that would have missed with this percentage of the memory budget.";
            out.gauge("curve_misses", help)
                .add(&[("memory_percent", percent)], value);
        } else if name == "reads" {
            out.gauge("curve_reads", "Recent reads of replicas that evict.")
                .add(&[], value);
        } else if name == "sampled_reads" {
            let help = "Recent reads of the sampled keys, from which the misses at other sizes are estimated.";
            out.gauge("curve_sampled_reads", help).add(&[], value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_replicas_are_summed() {
        let stats = [
            ("shard.0.curve.reads", 100),
            ("shard.0.curve.misses_at_200", 7),
            ("shard.1.curve.misses_at_200", 5),
            ("shard.1.misses", 50),
        ];
        let mut out = Families::default();
        translate(&stats.map(|(name, value)| Stat { name, value }), &mut out);
        let text = out.encode();
        assert!(
            text.contains("generation_curve_misses{memory_percent=\"200\"} 12"),
            "{text}"
        );
        assert!(text.contains("generation_curve_reads 100"), "{text}");
    }
}
