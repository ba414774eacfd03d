//! Fetches the cluster's records for the reports that can do without them.

use generation_client::{Client, Error};
use generation_placement::cluster::Cluster;
use generation_proto::cluster::Verb;

use crate::survey::Survey;

/// The records of the first node that has any. `None`: there is no controller, or this client may not read them.
pub(crate) async fn fetch(client: &Client, survey: &Survey) -> Result<Option<Cluster>, Error> {
    let mut last = Ok(None);
    for node in survey.sources() {
        match client
            .ask_cluster(Some(node), Verb::Records, &[])
            .await
            .map(|body| Cluster::decode(&body))
        {
            Ok(Ok(records)) if records.config().is_some() => return Ok(Some(records)),
            Ok(_) => {}
            Err(Error::Rejected(_)) => return Ok(None),
            Err(error) => last = Err(error),
        }
    }
    last
}
