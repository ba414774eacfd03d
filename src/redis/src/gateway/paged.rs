//! Copies the string that a read has found straight into its client's output, also if a shard holds it as pages.

use generation_proto::{Opcode, Reply, Status};

use super::Gateway;
use crate::rope::LongString;
use crate::scheduler::{Carrier, Owner};
use crate::value::put_long_bulk;

impl Gateway {
    /// Like [`Gateway::replied`], for a reply whose body is `value`.
    pub fn replied_paged(&mut self, head: &Reply<'_>, value: &dyn LongString) -> bool {
        let len = value.len_bytes();
        if self.take_value(head, len, |out| put_long_bulk(out, value)) {
            return true;
        }
        if self.drop_value(head) {
            return false;
        }
        let mut body = Vec::new();
        value.read(0..len, &mut body);
        self.keeps(&Reply { body: &body, ..*head })
    }

    /// Has a read repeated later without copying its string, if there is no room for that. Returns whether it has.
    fn drop_value(&mut self, head: &Reply<'_>) -> bool {
        if (head.opcode, head.meta.status) == (Opcode::Get.code(), Status::Ok.code())
            && let (Carrier::Redis(id), Owner::Entry(seq)) = self.shared.scheduler.owner_of(head)
            && self.connections[id].drops_value(seq, head, &self.shared)
        {
            let call = self.shared.scheduler.end_read(head);
            self.connections[id].drop_value(seq, call.request, &mut self.shared);
            self.touch(id);
            return true;
        }
        false
    }

    /// Answers an entry with the string of `len` bytes that `put` appends, if that is all there is to do for a reply.
    #[inline]
    pub(super) fn take_value(&mut self, head: &Reply<'_>, len: usize, put: impl FnOnce(&mut Vec<u8>)) -> bool {
        if (head.opcode, head.meta.status) == (Opcode::Get.code(), Status::Ok.code())
            && let (Carrier::Redis(id), Owner::Entry(seq)) = self.shared.scheduler.owner_of(head)
            && self.connections[id].admits_value(seq, head, len, &mut self.shared)
        {
            let call = self.shared.scheduler.end_read(head);
            if !self.shared.messages.tracking().is_empty() {
                self.shared
                    .messages
                    .observe(&call, head, &self.shared.context, self.shared.now);
            }
            self.connections[id].finish_value(seq, head, put, &mut self.shared);
            self.touch(id);
            return true;
        }
        false
    }
}
