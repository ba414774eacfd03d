//! The read of one key.

use std::sync::Arc;
use std::time::Duration;

use generation_proto::Operation;

use super::direct::Call;
use crate::core::consistency::Consistency;
use crate::core::error::Error;
use crate::core::reply::{Entry, GetReply};
use crate::front::connections::answer::Answer;
use crate::front::routing::placement::Route;
use crate::front::state::Inner;

impl Inner {
    /// Reads one key linearizably.
    pub(crate) async fn get_latest(
        self: &Arc<Self>,
        (database, key): (u8, &[u8]),
        timeout: Option<Duration>,
    ) -> Result<GetReply, Error> {
        let get = |route, timeout| self.get(route, key, &Consistency::Linearizable, timeout);
        self.routed((database, key), timeout, get).await
    }

    /// Reads one key from the cluster.
    #[allow(
        clippy::manual_async_fn,
        reason = "an async function would store its arguments twice"
    )]
    pub(crate) fn get<'a>(
        self: &'a Arc<Self>,
        route: Route,
        key: &'a [u8],
        consistency: &'a Consistency,
        timeout: Option<Duration>,
    ) -> impl Future<Output = Result<GetReply, Error>> + 'a {
        async move {
            let operation = Operation::Get { key };
            let answer = self
                .call_directly(Call {
                    route,
                    operation: &operation,
                    options: None,
                    consistency: Some(consistency),
                    allowed: self.allowed(timeout),
                })
                .await?;
            Ok(reply(&answer))
        }
    }
}

fn reply(answer: &Answer) -> GetReply {
    GetReply {
        entry: answer.found.then(|| Entry {
            value: answer.value(),
            version: answer.meta.version,
            expires_at_ms: answer.expires_at_ms,
        }),
        meta: answer.meta,
    }
}
