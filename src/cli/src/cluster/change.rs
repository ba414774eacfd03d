//! Sends changes to a cluster, so that a failure says whether anything may have changed.
//!
//! Exit codes 1 and 5 promise that nothing did. A change without a reply, and any failure after a change, is in doubt.

use bytes::Bytes;
use generation_client::{Client, Error, NotSent};
use generation_proto::cluster::{Progress, Verb};

use crate::connection::administrative;
use crate::{Exit, Failure};

/// Has `node`, or any node, make a change. Returns the body of the reply.
pub(super) async fn send(client: &Client, node: Option<u64>, verb: Verb, body: &[u8]) -> Result<Bytes, Failure> {
    if !verb.is_of_node() {
        // A node keeps trying to reach the controller after the client's timeout, so the change itself would end in doubt.
        reach_controller(client, node).await?;
    }
    client.ask_cluster(node, verb, body).await.map_err(unanswered)
}

/// Fails if `node`, or any node, cannot reach the controller. Returns the controller's leader, if the node names it.
pub(super) async fn reach_controller(client: &Client, node: Option<u64>) -> Result<Option<u64>, Failure> {
    let probe = client.ask_cluster(node, Verb::Progress, &[]).await;
    match probe.map_err(administrative) {
        Err(failure) if failure.exit == Exit::Unavailable => {
            let message = format!(
                "the controller does not respond ({}), and the change was not sent; see `generation cluster status`",
                failure.message
            );
            Err(Failure { message, ..failure })
        }
        Err(_) => Ok(None),
        Ok(body) => Ok(Progress::decode(&body).map(|progress| progress.leader)),
    }
}

/// The failure of a request that changes something.
pub(super) fn unanswered(error: Error) -> Failure {
    // A failed disk may have taken the write.
    let is_in_doubt = matches!(error, Error::InDoubt(_) | Error::NotSent(NotSent::DiskFailed { .. }));
    let failure = administrative(error);
    if !is_in_doubt {
        return failure;
    }
    failure.in_doubt("the change may have taken effect: see `generation cluster status`, or repeat the command")
}

/// A failure that follows a change which was made.
pub(super) fn unfinished(failure: Failure) -> Failure {
    if failure.exit == Exit::InDoubt {
        return failure;
    }
    failure.in_doubt("the change has begun, and is not undone: see `generation cluster status`, or repeat the command")
}

/// [`unfinished`] if a change was made.
pub(super) fn unfinished_if(has_changed: bool, failure: Failure) -> Failure {
    if has_changed { unfinished(failure) } else { failure }
}
