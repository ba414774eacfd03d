//! Reads on leases, which must see what another client has written before them.

use generation_cluster_load::client::{block_on, connect_patiently};
use redis::Commands as _;

use super::{Redis, Shared, TIMEOUT, Tally};
use crate::site::LEASED;

const COUNTERS: u64 = 16;

/// Reads after each write. The first earns a lease, unless the one of the step before still holds.
const READS: usize = 3;

pub(super) fn run(shared: &Shared<'_>, tally: &mut Tally) {
    let mut writer = Redis::new(shared.site, 1, LEASED);
    let mut increments = tally.fork();
    shared.natively(tally, 30, async |client, step, tally| {
        // It stays with a key for a while, so that the lease of its shard spans writes.
        let key = format!("leased:{}", step / 100 % COUNTERS);
        let Some(written) = writer.with(&mut increments, |connection| connection.incr::<_, _, i64>(&key, 1)) else {
            return;
        };
        for _ in 0..READS {
            if let Some(read) = tally.count(client.in_database(LEASED).get(&key).await) {
                let value = read
                    .value()
                    .and_then(|value| str::from_utf8(value).ok()?.parse::<i64>().ok());
                tally.check(value >= Some(written), || {
                    format!("{key} was read as {value:?} after it was {written}")
                });
            }
        }
    });
    tally.join(increments);
    let by_lease = block_on(async {
        let nodes = connect_patiently(&shared.site.admin_config(), TIMEOUT)
            .await?
            .stats()
            .await;
        let counts = nodes
            .into_iter()
            .filter_map(|(_, stats)| stats.ok()?.get("node.reads_by_lease"));
        Ok(counts.sum::<u64>())
    });
    tally.check(matches!(by_lease, Ok(1..)), || {
        format!("no read was answered on a lease: {by_lease:?}")
    });
}
