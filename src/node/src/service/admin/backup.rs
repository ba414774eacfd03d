//! The requests of backup and restore ([`generation_proto::backup`]).

use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_engine::Version;
use generation_engine::batch::{MAX_RAISED_INDEX, Operation};
use generation_engine::machine::Machine;
use generation_engine::settings::{Key, Settings};
use generation_env::types::config::ScheduleReport;
use generation_env::types::origin::Origin;
use generation_proto::Status;
use generation_proto::backup::order::{OrderReply, RankedKey};
use generation_proto::backup::{Backup, Description, HeldMoves, MAX_FILL_MS, MAX_HOLD_MS, MAX_PIECE_LEN, Piece};

use super::images::{Images, Read};
use crate::service::budgets::Budgets;
use crate::service::inbox::Moment;
use crate::service::move_holds::MoveHolds;
use crate::service::replies::Replies;
use crate::shard::group::{Group, Refused};
use crate::shard::local::{LocalShards, Member};

/// What a backup request works with.
pub(in crate::service) struct BackupContext<'a> {
    pub(in crate::service) shards: &'a mut LocalShards,
    pub(in crate::service) replies: &'a mut Replies,
    pub(in crate::service) budgets: &'a mut Budgets,
    pub(in crate::service) move_holds: &'a mut MoveHolds,
    pub(in crate::service) moment: Moment,
    pub(in crate::service) origin: Origin,
    /// The encoded keys that follow the request in its frame.
    pub(in crate::service) keys: &'a [u8],
    /// The cluster settings that no shard stores.
    pub(in crate::service) max_value_len: usize,
    pub(in crate::service) session_window: u64,
}

/// The open images of a core, and the node's schedule.
pub(in crate::service) struct Backups {
    images: Images,
    schedule: Option<ScheduleReport>,
}

impl Backups {
    pub(super) fn new(schedule: Option<ScheduleReport>) -> Self {
        Self {
            images: Images::new(),
            schedule,
        }
    }

    /// The shard on whose core a request must be handled.
    pub(in crate::service) fn shard_of(request: Backup) -> Option<u16> {
        match request {
            Backup::Describe { shard }
            | Backup::Read { shard, .. }
            | Backup::Close { shard, .. }
            | Backup::Fill { shard, .. }
            | Backup::HoldMoves { shard, .. }
            | Backup::ImportOrder { shard, .. }
            | Backup::RaiseVersions { shard, .. } => Some(shard),
            _ => None,
        }
    }

    /// Answers a request, or returns the operation for the shard's log that does.
    pub(in crate::service) fn handle(
        &mut self,
        cx: &mut BackupContext<'_>,
        request: Backup,
    ) -> Option<Operation<'static>> {
        match request {
            Backup::Describe { .. } | Backup::Read { .. } | Backup::HoldMoves { .. } if super::is_cache(cx.shards) => {
                cx.replies.refuse(cx.origin, Status::InvalidArgument, super::NO_COPIES);
            }
            Backup::Describe { shard } => describe(cx, shard),
            Backup::Read {
                shard,
                image,
                offset,
                len,
            } => {
                let read = Read {
                    shard,
                    image,
                    offset,
                    len: len.clamp(1, MAX_PIECE_LEN) as usize,
                };
                self.read_image(cx, read);
            }
            Backup::Close { shard, image } => {
                self.images.close(cx.shards.member_mut(shard), shard, image);
                cx.replies.ok(cx.origin, &[]);
            }
            Backup::RaiseVersions { known_index, .. } => return raise_versions(cx, known_index),
            Backup::Fill { shard, lease_ms } => {
                let lease = Duration::from_millis(lease_ms.min(MAX_FILL_MS).into());
                cx.budgets
                    .fill_until(shard, cx.moment.now + lease, cx.shards.node_budget());
                describe(cx, shard);
            }
            Backup::HoldMoves {
                shard,
                holder,
                lease_ms,
            } => hold_moves(cx, shard, holder, lease_ms),
            Backup::ImportOrder {
                shard,
                index,
                is_first,
                is_last,
            } => {
                let reply = cx.shards.member_mut(shard).with(|state| {
                    if state.applied_index() < index {
                        OrderReply::Behind
                    } else if state.import_ranked_keys(RankedKey::each(cx.keys), is_first, is_last) {
                        OrderReply::Adopted
                    } else {
                        OrderReply::Declined
                    }
                });
                cx.replies.ok(cx.origin, &[reply.unwrap_or(OrderReply::Declined) as u8]);
            }
            Backup::Schedule => {
                let state = self.schedule.as_ref().map(|report| report());
                cx.replies.ok(cx.origin, &state.unwrap_or_default());
            }
            _ => cx
                .replies
                .refuse(cx.origin, Status::UnknownOperation, "unknown backup request"),
        }
        None
    }

    /// Releases the images whose reader is gone.
    pub(super) fn expire(&mut self, shards: &mut LocalShards, now: Instant) {
        self.images.expire(shards.members_mut(), now);
    }

    fn read_image(&mut self, cx: &mut BackupContext<'_>, read: Read) {
        let member = cx.shards.member_mut(read.shard);
        let time = member.time(&cx.moment.clock);
        match self.images.read(member, read, cx.moment.now) {
            Ok(bytes) => {
                let piece = Piece {
                    lead_ms: time.now_ms.cast_signed() - time.to_wall(time.now_ms).cast_signed(),
                    bytes: bytes.as_deref(),
                };
                let mut body = BytesMut::new();
                piece.encode(&mut body);
                if bytes.is_none() {
                    let replica = member.group().and_then(Group::replica);
                    let written_bytes = replica.map_or(0, |replica| replica.machine().snapshot_written_bytes());
                    Piece::encode_progress(written_bytes, &mut body);
                }
                cx.replies.ok(cx.origin, &body);
            }
            Err((status, message)) => cx.replies.refuse(cx.origin, status, &message),
        }
    }
}

/// Reads the state of a shard that this core leads. Also returns the identity of its cluster, and its epoch.
fn read_as_leader<T>(
    cx: &mut BackupContext<'_>,
    shard: u16,
    read: impl FnOnce(&mut Machine) -> T,
) -> Result<(T, u128, u32), Refused> {
    let now = cx.moment.now;
    let epoch = cx.shards.epoch();
    match cx.shards.member_mut(shard) {
        Member::Standalone(standalone) => Ok((read(standalone.machine_mut()), 0, epoch)),
        Member::Group(group) => match group.replica() {
            Some(replica) if replica.leads() => {
                let config = &replica.config().machine;
                Ok((replica.machine().with(read), config.cluster, config.epoch))
            }
            Some(replica) => Err(group.not_leading(now, &replica)),
            None => Err(group.not_here(now)),
        },
        Member::Elsewhere => Err(Refused::Busy),
    }
}

fn hold_moves(cx: &mut BackupContext<'_>, shard: u16, holder: u64, lease_ms: u32) {
    let found = read_as_leader(cx, shard, |machine| {
        let state = machine.shard();
        let unlocked_index = state.moves().unlocked_index;
        let is_moving = state.has_departure() || unlocked_index > state.applied_index();
        (unlocked_index, is_moving)
    });
    let ((unlocked_index, is_moving), ..) = match found {
        Ok(found) => found,
        Err(refused) => return cx.replies.not_executed(shard, cx.origin, refused),
    };
    let until = cx.moment.now + Duration::from_millis(lease_ms.min(MAX_HOLD_MS).into());
    let Some(has_waiting) = cx.move_holds.renew(shard, holder, until, cx.moment.now) else {
        let message = "too many backups are running: try again when one has ended";
        return cx.replies.refuse(cx.origin, Status::Busy, message);
    };
    let held = HeldMoves {
        unlocked_index,
        is_moving,
        has_waiting,
    };
    let mut body = BytesMut::new();
    held.encode(&mut body);
    cx.replies.ok(cx.origin, &body);
}

fn describe(cx: &mut BackupContext<'_>, shard: u16) {
    let found = read_as_leader(cx, shard, |machine| (machine.head(), machine.shard().stats()));
    let ((head, stats), cluster_id, epoch) = match found {
        Ok(found) => found,
        Err(refused) => return cx.replies.not_executed(shard, cx.origin, refused),
    };
    let is_written = head.time_ms > 0;
    // What the leader will put in front of the next write.
    let agreed = cx.shards.context().map(|context| context.agreement.get());
    let pending = agreed.map(|agreed| if is_written { agreed.decided } else { agreed.effective });
    let mut settings = Vec::new();
    Settings::of_shard(&pending.unwrap_or_default().applied_to(head.configuration))
        .with(Key::Budget, cx.shards.even_share(head.configuration.budget_bytes))
        .with(Key::MaxValue, cx.max_value_len as u64)
        .with(Key::SessionWindow, cx.session_window)
        .encode(&mut settings);
    let mut description = Description::new(&settings);
    (description.cluster_id, description.epoch) = (cluster_id, epoch);
    (description.records, description.used_bytes) = (stats.records, stats.used_bytes);
    description.is_written = is_written;
    description.can_restore = true;
    description.index_offset = head.index_offset;
    let mut body = BytesMut::new();
    description.encode(&mut body);
    cx.replies.ok(cx.origin, &body);
}

fn raise_versions(cx: &mut BackupContext<'_>, known_index: u64) -> Option<Operation<'static>> {
    let index = Version::recovery_index(cx.moment.clock.wall_ms, known_index);
    if index > MAX_RAISED_INDEX {
        let message = "the versions to be exceeded are too high: too few would be left";
        cx.replies.refuse(cx.origin, Status::InvalidArgument, message);
        return None;
    }
    Some(Operation::RaiseIndex(index))
}
