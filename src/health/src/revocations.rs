//! Whether a new access policy takes a majority away. A node whose certificate is revoked is cut off from its peers, as if it had stopped.

use std::time::Duration;

use generation_access::{Policy, Serial};
use generation_client::{Client, Error};
use tokio::time::{Instant, sleep};

use crate::stops::StopCheck;
use crate::survey::{self, Survey};

/// How long an election or a follower's lag may take to pass before it is a reason to refuse.
const SETTLING_TIME: Duration = Duration::from_secs(2);

/// The pause between checks.
const POLL: Duration = Duration::from_millis(200);

/// The effect of a change of the policy on the nodes.
#[derive(Debug, Default)]
pub struct Impact {
    /// The nodes that are cut off afterwards. It is empty unless the change adds one.
    pub cut_off: Vec<u64>,
    reasons: Vec<String>,
}

impl Impact {
    /// Asks the nodes, if `new` revokes a serial number that `old` does not.
    ///
    /// # Errors
    /// If no node answers.
    pub async fn of(client: &Client, old: &Policy, new: &Policy) -> Result<Self, Error> {
        let old = &old.revoked.serials;
        let new = &new.revoked.serials;
        let mut impact = Self::default();
        if new.is_subset(old) {
            return Ok(impact);
        }
        let until = Instant::now() + SETTLING_TIME;
        loop {
            let check = StopCheck::take(client, &client.map().await?).await?;
            let survey = check.survey();
            if impact.cut_off.is_empty() && holders(survey, new.difference(old)).is_empty() {
                return Ok(impact);
            }
            impact.cut_off.extend(holders(survey, new));
            impact.cut_off.sort_unstable();
            impact.cut_off.dedup();
            impact.reasons = check.reasons_against(&impact.cut_off);
            if impact.reasons.is_empty() || Instant::now() >= until {
                return Ok(impact);
            }
            sleep(POLL).await;
        }
    }

    /// Why the change must not be made, if a group would lose its majority.
    #[must_use]
    pub fn objection(&self) -> Option<String> {
        let nodes = survey::nodes(self.cut_off.iter().copied());
        (!self.reasons.is_empty()).then(|| {
            format!(
                "it revokes a certificate in use, and leaves {nodes} cut off:\n  {}\n",
                self.reasons.join("\n  ")
            )
        })
    }
}

/// The nodes that report a certificate with one of these serial numbers.
fn holders<'a>(survey: &Survey, serials: impl IntoIterator<Item = &'a Serial>) -> Vec<u64> {
    let wanted: Vec<u64> = serials.into_iter().map(Serial::fingerprint).collect();
    let holds = |node: &u64| fingerprint(survey, *node).is_some_and(|own| wanted.contains(&own));
    survey.nodes().filter(holds).collect()
}

fn fingerprint(survey: &Survey, node: u64) -> Option<u64> {
    survey.get(node, "node.certificate_serial_hash")
}
