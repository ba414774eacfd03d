//! A queue of native commands that are executed exactly once. A pop waits for each push, and must get that job and no other.

use generation_client::command::CommandError;

use super::{Shared, Tally};
use crate::site::SESSIONS;

pub(super) fn run(shared: &Shared<'_>, tally: &mut Tally) {
    let mut queue = 0_u64;
    shared.natively(tally, 50, async |client, job, tally| {
        let client = client.in_database(SESSIONS).exactly_once();
        let key = format!("jobs:{queue}");
        let pass = async || -> Result<Option<u64>, CommandError> {
            let (popped, pushed) = tokio::join!(
                client
                    .command("BLPOP")
                    .key(&key)
                    .arg(5)
                    .fetch::<Option<(String, u64)>>(),
                client.command("RPUSH").key(&key).arg(job).run()
            );
            pushed?;
            match popped? {
                Some((_, job)) => Ok(Some(job)),
                None => client.command("LPOP").key(&key).fetch().await,
            }
        };
        let outcome = tally.count(Box::pin(pass()).await);
        if let Some(popped) = outcome {
            tally.check(popped == Some(job), || {
                format!("job {job} was pushed to {key}, and {popped:?} popped")
            });
        }
        // After a failure the queue's state is unknown. A new one also reaches another shard.
        queue += u64::from(outcome.is_none() || job % 100 == 99);
    });
}
