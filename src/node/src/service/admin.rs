//! Administrative requests: cluster changes, snapshots, shard moves and backups. The slow ones run as tasks, and are answered in a later turn.

mod backup;
mod images;
mod stops;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use generation_engine::settings::Key;
use generation_placement::cluster::databases::{ASK_ALL, followed_in, parse_name};
use generation_placement::cluster::preflight::Setting;
use generation_proto::Status;
use generation_proto::cluster::{Verb, decode_setting};

pub(super) use self::backup::{BackupContext, Backups};
use self::stops::StopReservations;
use generation_env::types::config::CoreConfig;
use generation_env::types::ids::CoreId;
use generation_env::types::origin::Origin;

use super::replies::Replies;
use crate::cluster::controller::{Answer, Question};
use crate::cluster::databases::KnownDatabases;
use crate::shard::local::LocalShards;
use crate::shard::relocator::RelocationError;

/// Why a cache refuses snapshots and backups.
const NO_COPIES: &str = "a cache writes no entry to a disk, so it has no snapshots or backups: keep data that must last in a cluster that is not a cache";

/// Requests that may be pending on a core. More are answered `Busy`.
const MAX_PENDING: usize = 64;

/// See the module.
pub(super) struct Admin {
    completed: Rc<RefCell<Vec<(Origin, Answer)>>>,
    pending: usize,
    backups: Backups,
    stops: StopReservations,
    databases: Rc<KnownDatabases>,
}

impl Admin {
    pub(super) fn new(config: &CoreConfig, databases: Rc<KnownDatabases>) -> Self {
        Self {
            completed: Rc::default(),
            pending: 0,
            backups: Backups::new(config.backup_schedule.clone()),
            stops: StopReservations::new(config.node),
            databases,
        }
    }

    /// The settings of a database.
    pub(super) fn database(&self, number: u8) -> generation_engine::databases::Database {
        self.databases.get()[usize::from(number)]
    }

    pub(super) fn backups(&mut self) -> &mut Backups {
        &mut self.backups
    }

    pub(super) fn stops(&mut self) -> &mut StopReservations {
        &mut self.stops
    }

    /// Passes a request to the controller. Only core 0 has it. `fallback` is the reply if the controller's is empty.
    pub(super) fn ask(
        &mut self,
        shards: &LocalShards,
        replies: &mut Replies,
        origin: Origin,
        question: Question,
        body: Bytes,
        fallback: Bytes,
    ) {
        let Some(controller) = shards.context().and_then(|context| context.controller.clone()) else {
            if let (None, Question::Cluster(Verb::Configure)) = (shards.context(), question)
                && let Some((name, value)) = decode_setting(&body)
                && let Some(changed) = match parse_name(name) {
                    Some((number, name)) => Some(self.databases.set_standalone(number, (name, value))),
                    None => matches!(Setting::find(name), Ok(Setting::Shared(Key::Budget)))
                        .then(|| shards.set_standalone_budget(value)),
                }
            {
                return match changed {
                    Ok(()) => replies.ok(origin, &[]),
                    Err(message) => replies.refuse(origin, Status::InvalidArgument, &message),
                };
            }
            if matches!(question, Question::Cluster(Verb::Configure))
                && let Some((number, is_followed)) = decode_setting(&body).and_then(followed_in)
            {
                self.databases.request_following(number, is_followed);
                return replies.ok(origin, ASK_ALL);
            }
            let message = "this node is standalone or has a static node list, so its cluster cannot be changed; for dynamic \
                 membership, set `cluster.id` without `cluster.nodes`";
            return replies.refuse(origin, Status::InvalidArgument, message);
        };
        if self.pending >= MAX_PENDING {
            return replies.busy(origin);
        }
        self.pending += 1;
        let completed = Rc::clone(&self.completed);
        let asked = Rc::clone(&controller);
        controller.group.shards.spawn(async move {
            let answer = asked.admin.ask(question, body).await;
            let answer = answer.map(|body| if body.is_empty() { fallback } else { body });
            completed.borrow_mut().push((origin, answer));
            asked.group.wake();
        });
    }

    /// Moves a shard of this core to another.
    pub(super) fn move_shard(
        &mut self,
        shards: &LocalShards,
        replies: &mut Replies,
        origin: Origin,
        shard: u16,
        core: CoreId,
    ) {
        let Some(context) = shards.context() else {
            let message = "this node stores nothing on disk, so its shards cannot be moved; moving a shard requires \
                 replication or durability \"sync\"";
            return replies.refuse(origin, Status::InvalidArgument, message);
        };
        self.pending += 1;
        let completed = Rc::clone(&self.completed);
        let relocator = Rc::clone(&context.relocator);
        let ready = Rc::clone(&context.ready);
        context.shards.spawn(async move {
            let moved = relocator.relocate(shard, core).await;
            let answer = moved.map(|()| Bytes::new()).map_err(|error| {
                let status = match error {
                    RelocationError::NoSuchCore { .. } => Status::InvalidArgument,
                    RelocationError::Undecided(_) => Status::DiskFailed,
                    _ => Status::Busy,
                };
                (status, error.to_string())
            });
            completed.borrow_mut().push((origin, answer));
            ready.wake();
        });
    }

    /// Starts a snapshot of the local replica. The shard's group delivers the reply.
    pub(super) fn take_snapshot(shards: &mut LocalShards, replies: &mut Replies, origin: Origin, shard: u16) {
        if is_cache(shards) {
            return replies.fail(shard, origin, Status::InvalidArgument, NO_COPIES);
        }
        let Some(group) = shards.member_mut(shard).group_mut() else {
            let message = "this node stores nothing on disk and has no snapshots; snapshots require replication or durability \"sync\"";
            return replies.fail(shard, origin, Status::InvalidArgument, message);
        };
        if let Err(message) = group.take_snapshot(origin) {
            replies.fail(shard, origin, Status::Busy, message);
        }
    }

    pub(super) fn has_completed(&self) -> bool {
        !self.completed.borrow().is_empty()
    }

    /// Answers the requests whose tasks have completed.
    pub(super) fn reply_completed(&mut self, replies: &mut Replies) {
        for (origin, answer) in self.completed.take() {
            self.pending -= 1;
            match answer {
                Ok(body) => replies.ok(origin, &body),
                Err((status, message)) => replies.refuse(origin, status, &message),
            }
        }
    }

    pub(super) fn tick(&mut self, shards: &mut LocalShards, now: Instant) {
        self.backups.expire(shards, now);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending == 0
    }
}

fn is_cache(shards: &LocalShards) -> bool {
    shards.context().is_some_and(|context| context.views.cache().is_some())
}
