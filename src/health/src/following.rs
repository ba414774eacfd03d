//! The databases that follow another server, and whether an import still does that.

use serde_json::{Value, json};

use crate::databases::Listed;

/// How long after its last sign of life an import counts as gone, in milliseconds. It gives one every two seconds.
const ABANDONED_AFTER_MS: u64 = 30_000;

/// One such database.
#[derive(Debug)]
pub struct Following {
    database: u8,
    is_abandoned: bool,
}

impl Following {
    /// `None` if the database is not followed.
    pub fn of(database: u8, listed: &Listed) -> Option<Self> {
        listed.settings.is_followed.then(|| Self {
            database,
            is_abandoned: listed.follower_seen_at_ms + ABANDONED_AFTER_MS < crate::now_ms(),
        })
    }

    /// A line for people. It is a warning if nobody follows any more.
    pub fn text(&self) -> String {
        let database = self.database;
        if self.is_abandoned {
            format!(
                "WARNING: database {database} is followed, but its import is not running, and its keys are neither evicted nor removed when \
                 they expire: resume the import, or run `generation database set {database} --unfollow`"
            )
        } else {
            format!("database {database} is followed: only the source of its import removes its keys")
        }
    }

    pub(crate) fn json(&self) -> Value {
        json!({ "database": self.database, "abandoned": self.is_abandoned, "message": self.text() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::databases::Report;

    #[test]
    fn a_followed_database_is_abandoned_when_no_replica_has_seen_its_import_lately() {
        let line = |is_followed, ages_ms: [u64; 2]| {
            let mut report = Report::default();
            for (node, age_ms) in (1..).zip(ages_ms) {
                let counters = [
                    ("node.database.3.revision", 1),
                    ("node.database.3.followed", is_followed),
                    ("shard.0.database.3.follower_seen_at_ms", crate::now_ms() - age_ms),
                ];
                report.add(node, counters.into_iter());
            }
            Following::of(3, &report.database(3)).map(|following| following.text())
        };
        assert_eq!(line(0, [0, 0]), None);
        assert!(line(1, [0, 90_000]).unwrap().starts_with("database 3 is followed"));
        assert!(line(1, [60_000, 90_000]).unwrap().contains("set 3 --unfollow"));
    }
}
