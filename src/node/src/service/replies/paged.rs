//! Answers the read of a paged string straight from its pages.

use std::ops::Range;

use generation_commands::procedure::LongString;
use generation_engine::Text;
use generation_env::types::origin::{ChannelRef, Origin};
use generation_proto::reply::ReplyWriter;
use generation_proto::{Reply, ReplyMeta, ReplyOptions, Status};

use super::{Replies, UNREAD};
use crate::service::channels::{Destination, Size};
use crate::service::delivery::Delivery;
use crate::service::tally::Answered;

/// A string that stays in its shard while it is read.
struct Stored<'a>(Text<'a>);

impl LongString for Stored<'_> {
    fn len_bytes(&self) -> usize {
        self.0.len()
    }

    fn read(&self, range: Range<usize>, out: &mut Vec<u8>) {
        self.0.read(range, out);
    }
}

impl Replies {
    /// Like [`reply_read`](Self::reply_read), for a paged string and a channel of this core.
    #[inline(never)]
    pub(in crate::service) fn reply_paged(
        &mut self,
        (channel, id, opcode): (ChannelRef, u64, u8),
        meta: &ReplyMeta,
        options: &ReplyOptions<'_>,
        value: Text<'_>,
    ) -> Delivery {
        let body_bytes = value.len();
        let status = meta.status;
        let Some(long_bytes) = self.weigh(|| Some(channel), body_bytes) else {
            self.refuse(Origin::Channel { channel, id, opcode }, Status::Busy, UNREAD);
            return Delivery::Refused;
        };
        let answered = Answered { id, opcode, status };
        let size = Size { body_bytes, long_bytes };
        match self
            .channels
            .reply_within(channel, answered, self.stream_reply_bytes, size)
        {
            Destination::Here(out) => {
                let writer = ReplyWriter::begin(out, opcode, id, meta, options);
                out.reserve(body_bytes);
                value.pieces(0..body_bytes, |piece| out.extend_from_slice(piece));
                writer.end(out);
            }
            Destination::Direct(listener) => {
                let head = Reply {
                    id,
                    opcode,
                    meta: *meta,
                    options: *options,
                    body: &[],
                };
                return listener.deliver_paged(&head, &Stored(value));
            }
            Destination::Full => return Delivery::Deferred,
            Destination::Gone => {}
        }
        Delivery::Sent
    }
}
