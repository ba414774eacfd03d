//! Applications that never use anything twice. A node that remembers each script, channel or connection grows.

use generation_cluster_load::client::{block_on, connect as connect_natively};
use redis::{Commands as _, RedisResult};

use super::{Redis, Shared, StepError, TIMEOUT, Tally, connect};
use crate::site::{CACHE, QUEUES};

/// Scripts that are loaded and never run, beside each that is. A node restarts with an empty script cache, which must be full again before
/// the calm: while it fills, it looks like a leak.
const UNUSED_SCRIPTS: usize = 9;

pub(super) fn scripts(shared: &Shared<'_>, tally: &mut Tally) {
    let mut client = Redis::new(shared.site, 2, QUEUES);
    let comment = "-".repeat(1_000);
    for number in shared.ticks(50) {
        let script = format!("{comment}\nredis.call('SET', KEYS[1], '{number}', 'EX', 30) return {number}");
        let key = format!("script:{number}");
        let answer = client.with(tally, |connection| {
            if number % 2 == 0 {
                return redis::cmd("EVAL").arg(&script).arg(1).arg(&key).query(connection);
            }
            let mut loads = redis::pipe();
            for copy in 0..UNUSED_SCRIPTS {
                loads
                    .cmd("SCRIPT")
                    .arg("LOAD")
                    .arg(format!("{script} --{copy}"))
                    .ignore();
            }
            let (digest,): (String,) = loads.cmd("SCRIPT").arg("LOAD").arg(&script).query(connection)?;
            redis::cmd("EVALSHA").arg(digest).arg(1).arg(&key).query(connection)
        });
        tally.check(answer.is_none_or(|answer: u64| answer == number), || {
            format!("script {number} has returned {answer:?}")
        });
    }
}

pub(super) fn channels(shared: &Shared<'_>, tally: &mut Tally) {
    let mut subscriber = Redis::new(shared.site, 0, CACHE);
    let mut publisher = Redis::new(shared.site, 1, CACHE);
    for number in shared.ticks(100) {
        let channel = format!("room:{number}");
        let received = subscriber.with(tally, |connection| {
            let mut subscription = connection.as_pubsub();
            subscription.subscribe(&channel)?;
            publisher.attempt(|connection| connection.publish::<_, _, ()>(&channel, number))?;
            subscription.get_message()?.get_payload::<u64>()
        });
        tally.check(received.is_none_or(|received| received == number), || {
            format!("{channel} has got {received:?}")
        });
    }
}

pub(super) fn redis_connections(shared: &Shared<'_>, tally: &mut Tally) {
    for number in shared.ticks(200) {
        let read: RedisResult<Option<String>> = connect(shared.site, number as usize, CACHE)
            .and_then(|mut connection| connection.get(format!("absent:{number}")));
        tally.count(read);
    }
}

pub(super) fn native_connections(shared: &Shared<'_>, tally: &mut Tally) {
    for number in shared.ticks(1_000) {
        let outcome = block_on(async {
            let client = connect_natively(&shared.site.client_config(), TIMEOUT).await?;
            let read = client.get(format!("absent:{number}")).await;
            // The others vanish, and the nodes must time them out.
            if number % 2 == 0 {
                client.close().await;
            }
            Ok(read.map_err(StepError::from))
        });
        tally.count(outcome.unwrap_or_else(|error| Err(error.into())));
    }
}
