//! The databases that are near or at their quotas with entries that cannot be evicted. A cache that evicts at its quota is not among them.

use generation_engine::databases::{AT_QUOTA_PERMILLE, NEAR_QUOTA_PERMILLE};
use serde_json::{Value, json};

use crate::databases::Report;
use crate::survey::Survey;

/// One such database.
#[derive(Debug)]
pub(crate) struct FullQuota {
    database: u8,
    percent: u64,
    /// Writes that add to it are refused.
    pub(crate) is_reached: bool,
    pub(crate) summary: String,
    pub(crate) remedy: String,
}

/// What the nodes' counters say of the databases.
pub(crate) fn report(survey: &Survey) -> Report {
    let mut report = Report::default();
    for node in survey.nodes() {
        report.add(node, survey.counters(node));
    }
    report
}

pub(crate) fn of(report: &Report) -> Vec<FullQuota> {
    let near = report
        .in_use()
        .filter(|(_, listed)| listed.quota_permille >= NEAR_QUOTA_PERMILLE);
    let each = near.map(|(database, listed)| {
        let percent = listed.quota_permille / 10;
        let is_reached = listed.quota_permille >= AT_QUOTA_PERMILLE;
        let quota = listed.settings.quota_text(listed.fullest_shard);
        let outcome = if is_reached {
            "so writes that add to it are refused"
        } else {
            "and will refuse writes when that is full"
        };
        FullQuota {
            database,
            percent,
            is_reached,
            summary: format!(
                "database {database} fills {percent} % of {quota} with entries that cannot be evicted, {outcome}"
            ),
            remedy: listed.settings.quota_remedy(database),
        }
    });
    each.collect()
}

impl FullQuota {
    pub(crate) fn text(&self) -> String {
        format!("{}: {}", self.summary, self.remedy)
    }

    pub(crate) fn json(&self) -> Value {
        json!({ "database": self.database, "percent": self.percent, "reached": self.is_reached, "message": self.text() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fullest_shard_decides_and_a_queue_is_not_told_to_evict() {
        let found = |permille| {
            let counters = [
                ("node.database.1.revision", 1),
                ("node.database.1.policy", 2),
                ("node.database.1.quota_bytes", 4 << 20),
                ("shard.0.database.1.quota_permille", 10),
                ("shard.2.database.1.quota_permille", permille),
            ];
            of(&report(&Survey::of_counters(1, counters))).pop()
        };
        assert_eq!(
            [799, 800, 968].map(|permille| found(permille).map(|quota| quota.is_reached)),
            [None, Some(false), Some(true)]
        );
        let quota = found(968).unwrap();
        assert!(
            quota
                .summary
                .starts_with("database 1 fills 96 % of shard 2's part of its quota of 4MiB")
        );
        assert!(quota.remedy.contains("database set 1 --quota") && !quota.remedy.contains("evict"));
    }
}
