//! Heartbeats whose replies take longer than the heartbeat interval.
//!
//! openraft sends one heartbeat at a time. After one that is lost or slow, the follower would hear nothing for too long. Here a heartbeat
//! fails after one interval but stays in flight, and its reply answers a later one.
//!
//! So openraft's record of acknowledgements only says that a follower is in contact, and **nothing may rest on it for safety**: reads are
//! confirmed by a round of their own, and leases are counted from the true send times in [`Followers`](crate::followers::Followers).

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use openraft::errors::RPCError;
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::AppendEntriesRequest;
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::Route;
use crate::runtime::{CoreInstant, Runtime};
use crate::types::Types;
use crate::wire::AppendReply;

/// Intervals for which a heartbeat stays in flight and its reply counts: two of the longest election timeouts.
const LIFETIME_INTERVALS: u32 = 12;

type Reply = Result<AppendReply, RPCError<Types>>;

struct InFlight {
    expires: CoreInstant,
    reply: Pin<Box<dyn Future<Output = Reply>>>,
}

/// The unanswered heartbeats to one follower, oldest first.
#[derive(Default)]
pub(super) struct Heartbeats(Vec<InFlight>);

impl Heartbeats {
    /// Sends a heartbeat, and gives the next reply to it or to an earlier one. If none comes in time, one that came since the last call
    /// will do.
    pub(super) async fn beat(
        &mut self,
        route: &Rc<Route>,
        rpc: AppendEntriesRequest<Types>,
        option: &RPCOption,
    ) -> Reply {
        let now = CoreInstant::now();
        self.0.retain(|heartbeat| now < heartbeat.expires);
        let late = poll_fn(|context| Poll::Ready(self.poll_replies(context))).await;
        let lifetime: Duration = option.hard_ttl() * LIFETIME_INTERVALS;
        let own = Rc::clone(route);
        self.0.push(InFlight {
            expires: now + lifetime,
            reply: Box::pin(async move { own.append(&rpc, lifetime).await }),
        });
        let next = poll_fn(|context| self.poll_replies(context).map_or(Poll::Pending, Poll::Ready));
        if let Some(Ok(late)) = late {
            return match Runtime::timeout(option.soft_ttl(), next).await {
                Ok(Ok(reply)) => Ok(reply),
                Ok(Err(_)) | Err(_) => Ok(late),
            };
        }
        let reply = Runtime::timeout(option.hard_ttl(), next).await;
        reply.unwrap_or_else(|_| Err(route.timed_out(RPCTypes::AppendEntries, option.hard_ttl())))
    }

    /// Removes the heartbeats that have ended. Gives the newest reply among them, or else an error.
    fn poll_replies(&mut self, context: &mut Context<'_>) -> Option<Reply> {
        let mut newest: Option<Reply> = None;
        self.0.retain_mut(|heartbeat| {
            let Poll::Ready(reply) = heartbeat.reply.as_mut().poll(context) else {
                return true;
            };
            if reply.is_ok() || newest.is_none() {
                newest = Some(reply);
            }
            false
        });
        newest
    }
}
