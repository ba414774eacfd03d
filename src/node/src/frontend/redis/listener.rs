//! The gateway as the service sees it: it takes replies during the turn, and is asked for its counters.

use std::cell::RefCell;

use generation_commands::procedure::LongString;
use generation_env::types::stats::NodeStats;
use generation_proto::Reply;
use generation_redis::Gateway;

use crate::service::{Delivery, Listener};

const fn delivery(is_kept: bool) -> Delivery {
    if is_kept { Delivery::Sent } else { Delivery::Refused }
}

/// The front end has the gateway borrowed only while it reads, writes or ticks, and none of those makes the service reply.
impl Listener for RefCell<Gateway> {
    fn deliver(&self, reply: &Reply<'_>) -> Delivery {
        delivery(self.borrow_mut().replied(reply))
    }

    fn deliver_paged(&self, head: &Reply<'_>, value: &dyn LongString) -> Delivery {
        delivery(self.borrow_mut().replied_paged(head, value))
    }

    fn encode_subscriptions(&self, out: &mut bytes::BytesMut) {
        for audience in self.borrow().audiences() {
            audience.encode(out);
        }
    }

    fn count(&self, stats: &mut NodeStats) {
        stats.failure_misses += self.borrow_mut().take_failure_misses();
        let counters = self.borrow().counters();
        stats.redis_connections = counters.connections;
        stats.redis_blocked_clients = counters.blocked;
        stats.redis_connections_accepted = counters.accepted;
        stats.redis_connections_refused = counters.refused;
        stats.redis_connections_malformed = counters.malformed;
        stats.redis_connections_timed_out = counters.timed_out;
        stats.redis_connections_overloading = counters.overloading;
        stats.redis_connections_in_doubt = counters.in_doubt;
        stats.redis_connections_missed = counters.missed;
        stats.redis_subscribers = counters.subscribers;
        stats.redis_channels = counters.channels;
        stats.redis_patterns = counters.patterns;
        stats.redis_published = counters.published;
        stats.redis_delivered = counters.delivered;
        stats.redis_commands = counters.commands;
        stats.redis_unsupported = counters.unsupported;
        stats.redis_retries = counters.retries;
        stats.redis_redirects = counters.redirects;
        stats.redis_scripts = counters.scripts;
        stats.redis_received_bytes = counters.received_bytes;
        stats.redis_sent_bytes = counters.sent_bytes;
    }
}
