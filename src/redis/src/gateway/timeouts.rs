//! Answers the commands of Redis clients whose requests the node has not answered in `redis.request_timeout`.
//!
//! A native client is left to its own timeout, which may be longer.

use generation_proto::{Reply, ReplyMeta, ReplyOptions, Status};

use super::Gateway;
use crate::scheduler::{Carrier, Ending, Timeouts};

impl Gateway {
    pub(super) fn end_overdue_calls(&mut self) {
        let timeouts = Timeouts {
            request: self.shared.config.request_timeout,
            script: self.shared.node.script_time,
        };
        for key in self.shared.scheduler.tick(timeouts) {
            let id = match self.shared.scheduler.carrier_of(key) {
                Carrier::Redis(id) if self.connections[id].client.native.is_none() => id,
                Carrier::Redis(_) | Carrier::Native(_) => continue,
            };
            let (call, ending) = self.shared.scheduler.give_up(key);
            // The late reply needs the connection's channel.
            self.connections[id].pending += 1;
            let status = match ending {
                Ending::InDoubt => Status::InDoubt,
                _ => Status::DeadlineExceeded,
            };
            let reply = Reply {
                id: key as u64,
                opcode: call.request.opcode(),
                meta: ReplyMeta {
                    status: status.code(),
                    ..ReplyMeta::default()
                },
                options: ReplyOptions::default(),
                body: &[],
            };
            self.finish_call(call, &reply, ending);
        }
    }
}
