//! Notices that the cluster evicted entries during an import. Each write succeeds then, although the data does not fit.

use std::time::Duration;

use generation_backup::databases::Report;
use generation_client::Client;
use indicatif::HumanCount;

use crate::kv::output::warn;

/// The longest wait for the nodes' counters.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The cluster's count of evictions at the start of an import. `None` if the client may not read it, or the nodes are slow to tell.
pub(super) struct Evictions(Option<u64>);

impl Evictions {
    pub(super) async fn before(client: &Client) -> Self {
        Self(count(client).await)
    }

    /// Warns if the count has risen.
    pub(super) async fn report(self, client: &Client, json: bool) {
        let Some(before) = self.0 else { return };
        let evicted = count(client).await.map_or(0, |after| after.saturating_sub(before));
        if evicted > 0 {
            let message = format!(
                "the cluster evicted {} entries during the import, possibly imported ones; if all must stay, raise the memory budget or \
                 the quota (`generation database list`), and import again",
                HumanCount(evicted)
            );
            warn("evicted", &message, json);
        }
    }
}

async fn count(client: &Client) -> Option<u64> {
    let report = tokio::time::timeout(TIMEOUT, Report::take(client)).await.ok()?.ok()?;
    Some(report.in_use().map(|(_, listed)| listed.evictions).sum())
}
