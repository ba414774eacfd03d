//! The shards of one core, and which of them have requests waiting. A turn costs nothing for the others.

mod budget;
mod entries;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

use generation_engine::Shard;
use generation_engine::session::SessionTable;
use generation_engine::settings::Key;
use generation_env::types::config::CoreConfig;
use generation_env::types::time::{Reading, ShardTime, earlier};
use generation_raft::history::History;

use super::group::{Group, GroupContext};
use super::standalone::Standalone;
use crate::cluster::databases::KnownDatabases;

/// How far a shard has applied its log.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reached {
    /// Indexes of different epochs cannot be compared.
    pub(crate) epoch: u32,
    pub(crate) index: u64,
    pub(crate) time: ShardTime,
    /// The shard's index when it began as the child of a split; 0 if it did not.
    pub(crate) born: u64,
    /// The slot after its last one if it took part in a split; 0 otherwise.
    pub(crate) end_slot: u16,
}

/// A shard as this core knows it.
#[derive(Debug)]
pub(crate) enum Member {
    /// Another core owns it.
    Elsewhere,
    /// It has no log: the node is not replicated and stores nothing.
    Standalone(Box<Standalone>),
    /// It is a Raft group, of which this node may have a replica.
    Group(Box<Group>),
}

impl Member {
    pub(crate) fn group(&self) -> Option<&Group> {
        match self {
            Self::Group(group) => Some(group),
            Self::Standalone(_) | Self::Elsewhere => None,
        }
    }

    pub(crate) fn group_mut(&mut self) -> Option<&mut Group> {
        match self {
            Self::Group(group) => Some(group),
            Self::Standalone(_) | Self::Elsewhere => None,
        }
    }

    /// The shard's time, if this core owns it.
    pub(crate) fn time(&mut self, reading: &Reading) -> ShardTime {
        match self {
            Self::Elsewhere => ShardTime::default(),
            Self::Standalone(standalone) => standalone.time(reading),
            Self::Group(group) => group.time(reading),
        }
    }

    /// Calls `look` with the shard's sessions, if it is here.
    pub(crate) fn with_sessions<T>(&mut self, look: impl FnOnce(&SessionTable) -> T) -> Option<T> {
        match self {
            Self::Elsewhere => None,
            Self::Standalone(standalone) => Some(look(standalone.machine_mut().sessions())),
            Self::Group(group) => Some(group.replica()?.machine().with(|machine| look(machine.sessions()))),
        }
    }

    /// Calls `work` with the shard's state, if it is here.
    pub(crate) fn with<T>(&mut self, work: impl FnOnce(&mut Shard) -> T) -> Option<T> {
        match self {
            Self::Elsewhere => None,
            Self::Standalone(standalone) => Some(work(standalone.shard_mut())),
            Self::Group(group) => {
                let replica = group.replica()?;
                Some(replica.machine().with(|machine| work(machine.shard_mut())))
            }
        }
    }
}

/// See the module.
pub(crate) struct LocalShards {
    /// By shard.
    members: Vec<Member>,
    /// The groups that have requests waiting, or a deadline.
    occupied: Vec<u16>,
    /// The epoch of standalone shards.
    epoch: u32,
    /// A standalone node's budget, divided by the number of shards. Only core 0 learns of a change.
    standalone_share: Cell<u64>,
    context: Option<Rc<GroupContext>>,
}

impl LocalShards {
    /// `context` is `None` on a node without Raft groups.
    pub(crate) fn new(config: &CoreConfig, context: Option<Rc<GroupContext>>, is_local: impl Fn(u16) -> bool) -> Self {
        let member = |shard| match &context {
            _ if !is_local(shard) => Member::Elsewhere,
            None => Member::Standalone(Box::new(Standalone::new(config.shard, config.node_limits.sessions()))),
            Some(context) => Member::Group(Box::new(Group::new(shard, context))),
        };
        Self {
            members: (0..config.shards).map(member).collect(),
            occupied: Vec::new(),
            epoch: config.epoch,
            standalone_share: Cell::new(config.shard.budget_bytes),
            context,
        }
    }

    pub(crate) fn context(&self) -> Option<&Rc<GroupContext>> {
        self.context.as_ref()
    }

    /// Gives the standalone shards the rules that follow from the databases' settings.
    pub(crate) fn set_standalone_rules(&mut self, databases: &KnownDatabases) {
        for (number, member) in (0..).zip(&mut self.members) {
            while let Member::Standalone(standalone) = member
                && let Some((place, rule)) = databases.next_rule(number, standalone.shard())
                && let applied = standalone.shard().rules()[usize::from(place)].database
                && rule.database != applied
                // An open entry can be taken back, and bring keys back, so the shard votes after it. It also measures its own growth,
                // which must not include the charge for an index.
                && !((rule.database.is_changing || rule.database.is_ordered != applied.is_ordered)
                    && standalone.check_open())
            {
                standalone.shard_mut().set_rule(place, rule);
            }
        }
    }

    /// The standalone shards, with their numbers.
    pub(crate) fn standalone_shards(&self) -> impl Iterator<Item = (u16, &Shard)> {
        (0..).zip(&self.members).filter_map(|(number, member)| match member {
            Member::Standalone(standalone) => Some((number, standalone.shard())),
            _ => None,
        })
    }

    /// The budget that this node's replicas share, in bytes.
    pub(crate) fn node_budget(&self) -> u64 {
        let Some(context) = &self.context else {
            return self.standalone_share.get().saturating_mul(self.members.len() as u64);
        };
        let agreement = &context.agreement;
        context
            .views
            .with(|view| agreement.node_budget(view))
            .unwrap_or_else(|| agreement.file_budget())
    }

    /// [`Self::node_budget`] with the spare memory that a cache's node has for its entries.
    pub(crate) fn budget_with_spare(&self) -> u64 {
        let in_cache = self.context.as_ref().filter(|context| context.views.cache().is_some());
        let announced = in_cache.and_then(|context| context.agreement.announced_budget.get());
        self.node_budget().max(announced.unwrap_or(0))
    }

    /// The `memory_budget` setting divided by the number of shards, for a shard whose budget is `own_bytes`.
    pub(crate) fn even_share(&self, own_bytes: u64) -> u64 {
        let Some(context) = &self.context else {
            return self.standalone_share.get();
        };
        context.agreement.get().effective.get(Key::Budget).unwrap_or(own_bytes)
    }

    /// Changes a standalone node's budget until it stops. The error is for the administrator.
    pub(crate) fn set_standalone_budget(&self, text: &str) -> Result<(), String> {
        let share = Key::Budget.parse(text, self.members.len() as u16);
        self.standalone_share
            .set(share.map_err(|expected| format!("invalid value {text:?} for memory_budget: expected {expected}"))?);
        Ok(())
    }

    /// The number of shards, with those of other cores.
    pub(crate) fn count(&self) -> u16 {
        self.members.len() as u16
    }

    pub(crate) fn epoch(&self) -> u32 {
        self.epoch
    }

    #[inline]
    pub(crate) fn member(&self, shard: u16) -> &Member {
        &self.members[usize::from(shard)]
    }

    #[inline]
    pub(crate) fn member_mut(&mut self, shard: u16) -> &mut Member {
        &mut self.members[usize::from(shard)]
    }

    pub(crate) fn members_mut(&mut self) -> &mut [Member] {
        &mut self.members
    }

    /// Works with a shard's history for watchers. Returns `false` if no log is applied here.
    pub(crate) fn with_history(&mut self, shard: u16, work: &mut dyn FnMut(&mut Option<History>, Reached)) -> bool {
        match &mut self.members[usize::from(shard)] {
            Member::Elsewhere => return false,
            Member::Standalone(standalone) => {
                let epoch = self.epoch;
                let time = standalone.last_time();
                standalone.with_history(|history, index| {
                    work(
                        history,
                        Reached {
                            epoch,
                            index,
                            time,
                            born: 0,
                            end_slot: 0,
                        },
                    );
                });
            }
            Member::Group(group) => match group.replica().filter(|replica| !replica.has_ended()) {
                Some(replica) => {
                    let epoch = replica.config().machine.epoch;
                    let machine = replica.machine();
                    let time = group.clock.last();
                    let ownership = replica.ownership();
                    let born = ownership.born;
                    let end_slot = ownership.slots.map_or(0, |slots| slots.end);
                    machine.with_history(|history, index| {
                        work(
                            history,
                            Reached {
                                epoch,
                                index,
                                time,
                                born,
                                end_slot,
                            },
                        );
                    });
                }
                None => return false,
            },
        }
        true
    }

    /// Takes over the shards that have moved to this core. Those that have left stay until their requests are answered.
    pub(crate) fn reassign(&mut self, count: usize, is_local: impl Fn(u16) -> bool) {
        let Some(context) = &self.context else { return };
        self.members.resize_with(count, || Member::Elsewhere);
        for (shard, member) in (0..).zip(&mut self.members) {
            match member {
                Member::Elsewhere if is_local(shard) => *member = Member::Group(Box::new(Group::new(shard, context))),
                Member::Group(group) if !is_local(shard) => group.mark_ready(),
                _ => {}
            }
        }
    }

    /// Drops the idle groups that have left this core, and transfers the leaderships that other nodes should have.
    pub(crate) fn tick_leaderships(&mut self, now: Instant, is_local: impl Fn(u16) -> bool) {
        for (shard, member) in (0..).zip(&mut self.members) {
            if !is_local(shard) && member.group().is_some_and(Group::is_idle) {
                *member = Member::Elsewhere;
            }
        }
        for shard in self.active() {
            if let Some(group) = self.member_mut(shard).group_mut() {
                group.tick_leadership(now);
            }
        }
    }

    /// The shards with a replica here or with waiting requests; on a node without groups, all.
    pub(crate) fn active(&self) -> Vec<u16> {
        self.with_occupied(self.context.as_ref().map(|context| context.shards.here()))
    }

    /// The active shards that periodic work has to look at: not the dormant ones, except in a full pass.
    pub(crate) fn attended(&self) -> Vec<u16> {
        let context = self.context.as_ref();
        self.with_occupied(context.map(|context| context.shards.attended(|shard, _| shard)))
    }

    /// Whether all active shards are attended.
    pub(crate) fn is_full_pass(&self) -> bool {
        let context = self.context.as_ref();
        context.is_none_or(|context| context.shards.dormancy().is_full_pass())
    }

    fn with_occupied(&self, replicas: Option<Vec<u16>>) -> Vec<u16> {
        let Some(mut shards) = replicas else {
            return (0..self.members.len() as u16).collect();
        };
        // The tables take on a new shard with the next turn.
        shards.retain(|shard| usize::from(*shard) < self.members.len());
        shards.extend(&self.occupied);
        shards.sort_unstable();
        shards.dedup();
        shards
    }

    /// The periodic work of each shard. Returns those that were attended.
    pub(crate) fn tick(&mut self, now: Instant, reading: &Reading) -> Vec<u16> {
        let replicas = self.context.as_ref().map_or(0, |context| context.shards.count());
        // A weak read wakes no replica.
        self.members
            .iter_mut()
            .filter_map(Member::group_mut)
            .for_each(|group| group.send_samples(now, replicas));
        let attended = self.attended();
        for &shard in &attended {
            let member = self.member_mut(shard);
            if member.with(|_| ()).is_none() {
                continue;
            }
            let now_ms = member.time(reading).now_ms;
            member.with(|shard| {
                shard.reclaim(now_ms);
                shard.update_usage(now_ms);
            });
            if let Some(group) = member.group_mut() {
                group.measure(now);
                group.adjust(now, reading);
                group.log_heartbeat(now, now_ms);
                group.note_chores();
                self.occupy(shard);
            }
        }
        attended
    }

    /// Tracks a group for as long as something waits for it. Call it after working with the group.
    pub(crate) fn occupy(&mut self, shard: u16) {
        let Member::Group(group) = &mut self.members[usize::from(shard)] else {
            return;
        };
        let is_occupied = is_awaited(group);
        match (std::mem::replace(&mut group.is_occupied, is_occupied), is_occupied) {
            (false, true) => self.occupied.push(shard),
            (true, false) => self.occupied.retain(|other| *other != shard),
            _ => {}
        }
    }

    /// Stops tracking the groups that are idle.
    pub(crate) fn vacate(&mut self) {
        self.occupied.retain(|shard| {
            let Member::Group(group) = &mut self.members[usize::from(*shard)] else {
                return false;
            };
            group.is_occupied = is_awaited(group);
            group.is_occupied
        });
    }

    /// Whether some group can answer requests of earlier turns.
    pub(crate) fn has_ready(&self) -> bool {
        let context = self.context.as_ref();
        context.is_some_and(|context| !context.ready.is_empty() || self.unserved().next().is_some())
    }

    /// Takes those groups.
    pub(crate) fn take_ready(&self, shards: &mut Vec<u16>) {
        let Some(context) = &self.context else { return };
        context.ready.take(shards);
        for shard in self.unserved() {
            if !shards.contains(&shard) {
                shards.push(shard);
            }
        }
    }

    /// Marks the groups ready whose reads are confirmed, or whose next deadline has passed.
    pub(crate) fn poll(&self, now: Instant) {
        let Some(context) = &self.context else { return };
        context
            .confirmer
            .borrow_mut()
            .poll(now, |shard| context.ready.insert(shard));
        for (shard, group) in self.occupied() {
            if group.next_deadline().is_some_and(|deadline| deadline <= now) {
                context.ready.insert(shard);
            }
        }
    }

    /// Begins the read rounds and proposes the entries whose beat has come, which the traffic of any shard can bring about.
    pub(crate) fn flush(&mut self, now: Instant, reading: &Reading) {
        let Some(context) = &self.context else { return };
        context.beat.arrive(now, 0);
        for &shard in &self.occupied {
            if let Member::Group(group) = &mut self.members[usize::from(shard)] {
                group.confirm(now);
                group.propose_gathered(now, reading);
            }
        }
        context.confirmer.borrow_mut().flush(now);
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let hedge = self.context.as_ref()?.confirmer.borrow().next_deadline();
        self.occupied()
            .fold(hedge, |first, (_, group)| earlier(first, group.next_deadline()))
    }

    /// Whether no request waits for a group.
    pub(crate) fn is_idle(&self) -> bool {
        self.members.iter().filter_map(Member::group).all(Group::is_idle)
    }

    /// Whether some group [has plain requests](Group::has_plain_requests). Those of a standalone shard wait only for procedures.
    pub(crate) fn has_plain_requests(&self) -> bool {
        self.occupied().any(|(_, group)| group.has_plain_requests())
    }

    fn occupied(&self) -> impl Iterator<Item = (u16, &Group)> {
        let shards = self.occupied.iter();
        shards.filter_map(|&shard| Some((shard, self.member(shard).group()?)))
    }

    /// The groups with confirmed reads that wait for room in their channels.
    fn unserved(&self) -> impl Iterator<Item = u16> {
        let unserved = self.occupied().filter(|(_, group)| !group.postponed.is_empty());
        unserved.map(|(shard, _)| shard)
    }
}

/// Whether a request waits for a group, or the group for a deadline.
fn is_awaited(group: &Group) -> bool {
    !group.is_idle() || group.next_deadline().is_some()
}
