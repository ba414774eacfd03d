//! One watcher: the keys that it wants, and where its notices go.

use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use generation_commands::notifications::ChangeNote;
use generation_engine::{ChangeKind, Text};
use generation_env::CoreId;
use generation_env::types::memory::Charge;
use generation_env::types::mesh::MeshMessage;
use generation_env::types::origin::ChannelRef;
use generation_proto::watch::Notice;
use generation_proto::{Opcode, Reply, ReplyMeta, ReplyOptions};
use generation_raft::history::Remembered;

use super::pacer::Pacer;
use crate::service::accounts::Account;
use crate::service::replies::{LONG, Replies};

/// Bytes of a prefix that count as much as a shard.
pub(super) const PREFIX_BYTES: usize = 32;

/// Where notices go.
#[derive(Debug, Clone, Copy)]
pub(in crate::service) enum Sink {
    /// To a channel of this core, as replies to the request of this id.
    Channel { channel: ChannelRef, id: u64 },
    /// To the core that has the channel, where the watcher has this number.
    Core { core: CoreId, number: u64 },
}

/// Which keys are watched.
#[derive(Debug)]
pub(super) enum Wanted {
    Key(Bytes),
    Prefix(Bytes),
    /// Keys that have moved to another shard.
    Moved,
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Watcher {
    pub(super) sink: Sink,
    /// Bytes of notices that it may still be sent, if it shares its channel with other watchers.
    pub(super) credit_bytes: Option<i64>,
    pub(super) database: u8,
    pub(super) wanted: Wanted,
    /// It watches only the shard of its key or prefix, so it ends if a change of placement moves that.
    pub(super) is_routed: bool,
    pub(super) values: bool,
    /// It is a Redis listener's. It is told of the edits of collections too, as of their creation, and gets a
    /// [`ChangeNote`] as each value.
    pub(super) has_edits: bool,
    pub(super) account: Rc<Account>,
    /// Its weight against the limit of watched shards, in its account.
    pub(super) cost: Charge,
    /// The long notices that another core has not taken, in its account and in the core's sum.
    pub(super) in_transit: Option<[Charge; 2]>,
    /// The shards of this core that it watches.
    pub(super) shards: Box<[u16]>,
    /// Shards that may have changes to send.
    pub(super) behind: Vec<u16>,
    /// Whether it is in the ready list, or waits for room in its shared channel.
    pub(super) is_ready: bool,
    /// Notices sent to another core have not been acknowledged yet.
    pub(super) is_waiting: bool,
    /// Notices from other cores that wait for room in its channel.
    pub(super) relayed: Vec<(CoreId, Bytes, Charge)>,
    /// Other cores that watch on its behalf.
    pub(super) helpers: Vec<CoreId>,
}

impl Watcher {
    /// Whether it may have notices to send.
    pub(super) fn has_backlog(&self) -> bool {
        !(self.behind.is_empty() && self.relayed.is_empty())
    }

    /// Sends notices to its sink.
    pub(super) fn send(&mut self, body: BytesMut, pacer: &Pacer, replies: &mut Replies, meta: &ReplyMeta) {
        let long = Some(body.len()).filter(|len| *len >= LONG);
        match self.sink {
            Sink::Channel { channel, id } => {
                if let Some(credit_bytes) = &mut self.credit_bytes {
                    *credit_bytes = credit_bytes.saturating_sub_unsigned(body.len() as u64);
                }
                if let Some(out) = replies.channels_mut().push(channel) {
                    Reply {
                        id,
                        opcode: Opcode::Watch.code(),
                        meta: *meta,
                        options: ReplyOptions::default(),
                        body: &body,
                    }
                    .encode(out);
                }
                if let Some(len) = long {
                    replies.channels_mut().add_unread(channel, len);
                }
            }
            Sink::Core { core, number } => {
                self.is_waiting = true;
                self.in_transit = long.map(|len| pacer.charge(&self.account, len));
                replies.post(core, MeshMessage::Notices(number, body.freeze()));
            }
        }
    }

    /// What examining one change counts against the scan budget: comparing a long prefix takes longer.
    pub(super) fn scan_cost(&self) -> usize {
        let (Wanted::Key(bytes) | Wanted::Prefix(bytes)) = &self.wanted else {
            return 1;
        };
        1 + bytes.len() / (8 * PREFIX_BYTES)
    }

    pub(super) fn wants(&self, change: &Remembered) -> bool {
        change.database == self.database
            && (change.kind != ChangeKind::Edit || self.has_edits)
            && match &self.wanted {
                Wanted::Key(_) | Wanted::Prefix(_) if change.kind == ChangeKind::Flush => true,
                Wanted::Key(key) => change.key() == &key[..],
                Wanted::Prefix(prefix) => change.key().starts_with(prefix),
                Wanted::Moved => false,
            }
    }

    pub(super) fn value<'c>(&self, change: &'c Remembered) -> Text<'c> {
        if self.values && change.kind == ChangeKind::Put {
            change.value()
        } else {
            Text::EMPTY
        }
    }

    pub(super) fn notice_len(&self, change: &Remembered) -> usize {
        let value_len = if self.has_edits {
            ChangeNote::LEN
        } else {
            self.value(change).len()
        };
        Notice::OVERHEAD + change.key().len() + value_len
    }

    /// Bytes of the notices for the changes up to the end of the current transaction.
    pub(super) fn txn_len<'c>(&self, changes: impl Iterator<Item = &'c Remembered>) -> usize {
        let mut len = 0;
        for change in changes {
            len += if self.wants(change) { self.notice_len(change) } else { 0 };
            if !change.continues {
                break;
            }
        }
        len
    }
}
