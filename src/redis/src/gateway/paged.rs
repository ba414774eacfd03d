//! Takes a string that a shard of this core holds as pages, and copies it only into its client's output.

use generation_proto::{Opcode, Reply, Status};

use super::Gateway;
use super::requests::calls::Owner;
use crate::rope::LongString;

impl Gateway {
    /// Like [`Gateway::replied`], for a reply whose body is `value`.
    pub fn replied_paged(&mut self, head: &Reply<'_>, value: &dyn LongString) {
        let ((id, owner), len) = (self.shared.requests.calls().owner_of(head), value.len_bytes());
        if let Owner::Entry(seq) = owner
            && (head.opcode, head.meta.status) == (Opcode::Get.code(), Status::Ok.code())
            && self.connections[id].admits_value(seq, head, len, &mut self.shared)
        {
            let Some((call, _)) = self
                .shared
                .requests
                .calls_mut()
                .replied(head, self.shared.now, |_| false)
            else {
                return;
            };
            if !self.shared.messages.tracking().is_empty() {
                self.shared
                    .messages
                    .observe(&call, head, &self.shared.context, self.shared.now);
            }
            self.connections[id].finish_value(seq, head, value, &mut self.shared);
            return self.touch(id);
        }
        let mut body = Vec::new();
        value.read(0..len, &mut body);
        self.replied(&Reply { body: &body, ..*head });
    }
}
