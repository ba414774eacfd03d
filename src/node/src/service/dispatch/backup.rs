//! The requests of backup and restore ([`generation_proto::backup`]).

use bytes::BytesMut;
use generation_engine::batch::{self, MAX_RAISED_INDEX};
use generation_engine::machine::Machine;
use generation_engine::settings::{Key, Settings};
use generation_engine::{Version, format};
use generation_proto::Status;
use generation_proto::backup::{Backup, Description, MAX_PIECE_LEN, Piece};

use super::images::Read;
use super::{Asked, Member, Turn};
use crate::env::disk::Disk;
use crate::service::replies::Origin;
use crate::shard::group::Refused;

impl<'t, D: Disk> Turn<'_, 't, D> {
    pub(super) fn backup(&mut self, asked: &Asked<'t>, request: Backup) {
        let origin = asked.origin;
        match request {
            Backup::Describe { shard } => self.at_owner(asked, shard, |turn| turn.describe(shard, origin)),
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
                self.at_owner(asked, shard, |turn| turn.read_image(read, origin));
            }
            Backup::Close { shard, image } => self.at_owner(asked, shard, |turn| {
                let member = &mut turn.dispatch.members[usize::from(shard)];
                turn.dispatch.images.close(member, shard, image);
                turn.answer(origin, &[]);
            }),
            Backup::RaiseVersions { shard, known_index } => self.raise_versions(asked, shard, known_index),
            Backup::Schedule => {
                let state = self.dispatch.backup_schedule.as_ref().map(|report| report());
                self.answer(origin, &state.unwrap_or_default());
            }
            _ => self
                .replies
                .refuse(self.streams, origin, Status::UnknownOperation, "unknown backup request"),
        }
    }

    fn can_restore(&self) -> bool {
        let common = self.dispatch.common.as_ref();
        common.is_none_or(|common| common.agreement.get().format >= format::RESTORE)
    }

    fn describe(&mut self, shard: u16, origin: Origin) {
        let summary = |machine: &mut Machine| (machine.head(), machine.shard().stats());
        let now = self.moment.now;
        let found = match &mut self.dispatch.members[usize::from(shard)] {
            Member::Alone(replica) => Ok((summary(replica.machine_mut()), 0, self.dispatch.epoch)),
            Member::Group(group) => match group.replica() {
                Some(replica) if replica.leads() => {
                    let config = &replica.config().machine;
                    Ok((replica.machine().with(summary), config.cluster, config.epoch))
                }
                Some(replica) => Err(group.not_leading(now, &replica)),
                None => Err(group.not_here(now)),
            },
            Member::Elsewhere => Err(Refused::Busy),
        };
        let ((head, stats), cluster_id, epoch) = match found {
            Ok(found) => found,
            Err(refused) => return self.refuse(shard, origin, refused),
        };
        let is_written = head.time_ms > 0;
        // What the leader will put in front of the next write.
        let agreed = self.dispatch.common.as_ref().map(|common| common.agreement.get());
        let pending = agreed.map(|agreed| if is_written { agreed.decided } else { agreed.effective });
        let mut settings = Vec::new();
        Settings::of_shard(&pending.unwrap_or_default().applied_to(head.configuration))
            .with(Key::MaxValue, self.dispatch.limits.max_value_len as u64)
            .with(Key::SessionWindow, self.dispatch.node_limits.session_window)
            .encode(&mut settings);
        let mut description = Description::new(&settings);
        (description.cluster_id, description.epoch) = (cluster_id, epoch);
        (description.records, description.used_bytes) = (stats.records, stats.used_bytes);
        (description.is_written, description.can_restore) = (is_written, self.can_restore());
        description.index_offset = head.index_offset;
        let mut body = BytesMut::new();
        description.encode(&mut body);
        self.answer(origin, &body);
    }

    fn read_image(&mut self, read: Read, origin: Origin) {
        let member = &mut self.dispatch.members[usize::from(read.shard)];
        let time = member.time(&self.moment.clock);
        match self.dispatch.images.read(member, read, self.moment.now) {
            Ok(bytes) => {
                let piece = Piece {
                    lead_ms: time.now_ms.cast_signed() - time.to_wall(time.now_ms).cast_signed(),
                    bytes: bytes.as_deref(),
                };
                let mut body = BytesMut::new();
                piece.encode(&mut body);
                self.answer(origin, &body);
            }
            Err((status, message)) => self.replies.refuse(self.streams, origin, status, &message),
        }
    }

    fn raise_versions(&mut self, asked: &Asked<'t>, shard: u16, known_index: u64) {
        let index = Version::recovery_index(self.moment.clock.wall_ms, known_index);
        let problem = if !self.can_restore() {
            "a restore needs every node to run this release: finish the upgrade first"
        } else if index > MAX_RAISED_INDEX {
            "the versions to be exceeded are too high: too few would be left"
        } else {
            return self.in_shard(asked, shard, batch::Operation::RaiseIndex(index));
        };
        self.replies
            .refuse(self.streams, asked.origin, Status::InvalidArgument, problem);
    }
}
