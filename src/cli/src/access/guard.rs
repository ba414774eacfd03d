//! Refuses a change of the policy that would stop the cluster, and names the way back from one that has.

use generation_access::Policy;
use generation_client::Client;
use generation_health::revocations::Impact;
use generation_health::survey::{Survey, nodes};

use super::note;
use crate::connection::Connection;
use crate::{Exit, Failure, State};

const WAY_BACK: &str = "a node returns without a restart once it has a new certificate: run `generation certs renew`, with --new-key \
    if the key has leaked, and copy the files to the node";

/// The options of the check.
#[derive(Default, Clone, Copy)]
pub(super) struct Guard<'a> {
    pub(super) is_forced: bool,
    /// The cluster to ask about a change of a policy file.
    pub(super) connection: Option<&'a Connection>,
}

impl Guard<'_> {
    /// Checks a change, and returns the nodes that it leaves cut off.
    pub(super) async fn check(self, client: &Client, old: &Policy, new: &Policy) -> Result<Vec<u64>, Failure> {
        let impact = Impact::of(client, old, new).await?;
        if let Some(objection) = impact.objection().filter(|_| !self.is_forced) {
            let message = format!(
                "the change is refused, because {objection}give the nodes new certificates first, with `generation certs renew \
                 --new-key`; if a stolen key must be refused even at the cost of an outage, pass --force"
            );
            return Err(Failure::new(Exit::ConditionFailed, message).with_state(State::Rejected));
        }
        if !impact.cut_off.is_empty() {
            note(&format!(
                "this leaves {} cut off; {WAY_BACK}",
                nodes(impact.cut_off.iter().copied())
            ));
        }
        Ok(impact.cut_off)
    }

    /// Checks a change of a file. A file can also be edited while no cluster runs.
    pub(super) async fn check_file(self, old: &Policy, new: &Policy) -> Result<(), Failure> {
        let Some(connection) = self
            .connection
            .filter(|_| !new.revoked.serials.is_subset(&old.revoked.serials))
        else {
            return Ok(());
        };
        let Ok(client) = connection.connect().await else {
            note("no cluster could be asked whether a node uses a revoked certificate");
            return Ok(());
        };
        let checked = self.check(&client, old, new).await;
        client.close().await;
        checked.map(drop)
    }
}

/// Names the nodes that the client has refused for their revoked certificates, and the way back.
pub(crate) fn revoked_nodes(client: &Client) -> Option<String> {
    let revoked = client.revoked_nodes();
    (!revoked.is_empty()).then(|| format!("a revocation has cut off {}; {WAY_BACK}", nodes(revoked)))
}

/// Adds the way back to the failure of a change, if the controller is unavailable and nodes use revoked certificates.
pub(super) async fn explain(client: &Client, mut failure: Failure) -> Failure {
    if matches!(failure.exit, Exit::Unavailable | Exit::InDoubt) {
        // The survey connects to every node, so the client learns their certificates and policies. Its answers are not needed.
        drop(Survey::take(client, &client.known_map()).await);
        if let Some(advice) = revoked_nodes(client) {
            failure.message = format!("{}\n{advice}", failure.message);
        }
    }
    failure
}
