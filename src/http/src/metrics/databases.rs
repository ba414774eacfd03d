//! The metrics of the numbered databases. A database has series once it is set or used.

use std::collections::BTreeMap;

use generation_proto::reply::Stat;

use super::families::Families;

/// The counters `shard.S.database.N.*` that are summed: name in `Stats`, name of the metric, help.
#[rustfmt::skip]
const COUNTERS: [(&str, &str, &str); 3] = [
    ("hits", "database_hits", "Reads of a database that found their key."),
    ("misses", "database_misses", "Reads of a database that did not find their key."),
    ("evictions", "database_evictions", "Entries of a database evicted from this node's replicas."),
];

/// Sums of the databases' counters that never fall, although replicas leave and restart.
#[derive(Debug, Default)]
pub(super) struct DatabaseTotals {
    /// By the name in `Stats`.
    last: BTreeMap<String, u64>,
    /// By database.
    totals: BTreeMap<String, [u64; COUNTERS.len()]>,
}

pub(super) fn translate(stats: &[Stat<'_>], sums: &mut DatabaseTotals, out: &mut Families) {
    let follows = |stat: &&Stat<'_>| stat.value == 0;
    let followed = stats
        .iter()
        .filter(follows)
        .filter_map(|stat| stat.name.strip_prefix("shard.")?.strip_suffix(".leads"));
    let followed: Vec<&str> = followed.collect();
    for &Stat { name, value } in stats.iter().filter(|stat| stat.name.contains(".database.")) {
        match name.split('.').collect::<Vec<_>>()[..] {
            ["node", "database", database, "quota_bytes"] if value > 0 => {
                out.gauge(
                    "database_quota_bytes",
                    "The quota of a database, for one copy of its entries.",
                )
                .set(&[("database", database)], value);
            }
            ["shard", shard, "database", database, counter] => {
                let role = if followed.contains(&shard) {
                    "follower"
                } else {
                    "leader"
                };
                let labels = [("database", database), ("role", role)];
                let totals = sums.totals.entry(database.to_owned()).or_default();
                if counter == "records" {
                    out.gauge(
                        "database_entries",
                        "Entries of a database in this node's replicas, by the replica's role.",
                    )
                    .add(&labels, value);
                } else if counter == "used_bytes" {
                    out.gauge(
                        "database_used_bytes",
                        "Bytes of a database in this node's replicas, by the replica's role.",
                    )
                    .add(&labels, value);
                } else if counter == "quota_permille" {
                    out.gauge(
                        "database_quota_used_ratio",
                        "The share of a database's quota in entries that cannot be evicted, in this node's fullest replica.",
                    )
                    .raise(&[("database", database)], value, 1_000);
                } else if let Some(place) = COUNTERS.iter().position(|known| known.0 == counter) {
                    let last = sums.last.insert(name.to_owned(), value).unwrap_or(0);
                    totals[place] += value.checked_sub(last).unwrap_or(value);
                }
            }
            _ => {}
        }
    }
    for (database, totals) in &sums.totals {
        for ((_, metric, help), total) in COUNTERS.into_iter().zip(totals) {
            out.counter(metric, help).set(&[("database", database)], *total);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_does_not_fall_when_a_replica_restarts() {
        let mut sums = DatabaseTotals::default();
        let texts = [10, 3].map(|value| {
            let stats = [
                ("shard.0.leads", 0),
                ("shard.0.database.2.hits", value),
                ("shard.0.database.2.records", 4),
            ];
            let mut out = Families::default();
            translate(&stats.map(|(name, value)| Stat { name, value }), &mut sums, &mut out);
            out.encode()
        });
        assert!(
            texts[1].contains("generation_database_hits_total{database=\"2\"} 13"),
            "{}",
            texts[1]
        );
        assert!(texts[1].contains("generation_database_entries{database=\"2\",role=\"follower\"} 4"));
    }
}
