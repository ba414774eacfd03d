//! Wakes the Redis clients that block on keys, through whichever node they are connected to.
//!
//! A command such as `BLPOP` waits until a key has an element. The client may be connected to any core of any node, but the key is changed
//! at its shard's leader. The client's core therefore registers the client there as a *waiter*. When the key changes, the leader sends a
//! wake-up, and the client's core attempts the command again.
//!
//! ```text
//! a pop finds nothing ─▶ its core tells the shard's leader ─▶ the key changes ─▶ the leader wakes the longest waiters ─▶ they pop again
//! ```
//!
//! # Invariants
//! - Nothing here decides who gets an element. A message that is lost, late or repeated only causes a delay or a needless attempt.
//! - A client is woken when a push is executed, before it is committed. That is safe, because its pop follows the push in the log, and
//!   cannot commit unless the push does.
//! - A leader's waiters are soft state: they are neither logged nor replicated. Their cores register them again every [`REPEAT`], and at
//!   once with a new leader. Each registration says how long the client has waited, so the order of waiters needs no common clock and
//!   survives a failover.
//! - A client whose wait cannot reach the right leader is woken by its own core. That happens when its keys map to different slots because
//!   their database's placement has changed, and when its node has been cut off from their shard for [`CUT_OFF`]. Its attempt then finds
//!   the keys, or fails.
//!
//! # Peer message
//! [`Kind::Blocking`] travels between the cores that are responsible for the shard on the two nodes. Numbers are
//! little-endian. A *queue* names a wait queue at the leader, and its *condition* says what the client needs from the key, such as an
//! element of a list.
//! ```text
//! message  u8 0 waits, 1 wake-ups; u16 shard; u64 node and u16 core of the waiters; then one after the other
//! wait     u64 waiter, u64 microseconds waited, u16 number of queues (0: it waits no more), each after its u32 length
//! queue    u8 database, u16 key length, key, condition
//! wake-up  u64 waiter, u8 1 if the leader has no room for it
//! ```

mod waiter_table;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use generation_env::types::ids::PeerId;
use generation_env::types::mesh::MeshMessage;
use generation_env::types::view::CONTROLLER;
use generation_peers::{Kind, Peers};
use generation_proto::diagnostics::{Audience, Key, Waiting};
use generation_redis::{Wait, Wake};

use self::waiter_table::{Waiter, WaiterTable, parts};
use super::forward::Mailbox;
use super::map::ShardMap;
use super::replies::Replies;
use super::router::Router;
use crate::shard::local::LocalShards;

const REPEAT: Duration = Duration::from_secs(1);

/// For how long a shard is out of reach before its waiters attempt their commands. A failover is shorter.
const CUT_OFF: Duration = Duration::from_secs(3);

/// Keys whose waiters a core reports.
const REPORTED: usize = 64;

/// Bytes after which a message takes no more.
const MESSAGE_BYTES: usize = 64 << 10;

const WAITS: u8 = 0;
const WAKES: u8 = 1;

/// What a turn's work on blocked clients borrows.
pub(super) struct Context<'a> {
    pub(super) now: Instant,
    /// The memory that the waiters of this core's shards may take.
    pub(super) limit_bytes: usize,
    pub(super) shards: &'a mut LocalShards,
    pub(super) replies: &'a mut Replies,
    pub(super) router: &'a Router,
    pub(super) map: &'a ShardMap,
}

/// What a message begins with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    verb: u8,
    shard: u16,
    /// The node and the core of its waiters.
    home: (u64, u16),
}

impl Head {
    fn take(message: &mut Bytes) -> Option<Self> {
        Some(Self {
            verb: message.try_get_u8().ok()?,
            shard: message.try_get_u16_le().ok()?,
            home: (message.try_get_u64_le().ok()?, message.try_get_u16_le().ok()?),
        })
    }
}

/// The messages of this turn.
#[derive(Default)]
struct Outbox(BTreeMap<Head, Vec<BytesMut>>);

impl Outbox {
    /// A message with room for one more item.
    fn open(&mut self, head: Head) -> &mut BytesMut {
        let messages = self.0.entry(head).or_default();
        if messages.last().is_none_or(|last| last.len() >= MESSAGE_BYTES) {
            let mut message = BytesMut::new();
            message.put_u8(head.verb);
            message.put_u16_le(head.shard);
            message.put_u64_le(head.home.0);
            message.put_u16_le(head.home.1);
            messages.push(message);
        }
        messages.last_mut().expect("invariant: there is one")
    }

    fn wake(&mut self, shard: u16, waiter: Waiter, wake: Wake) {
        let verb = WAKES;
        let home = waiter.home;
        let message = self.open(Head { verb, shard, home });
        message.put_u64_le(waiter.number);
        message.put_u8((wake == Wake::OverLimit).into());
    }
}

/// A blocked client of this core.
struct Client {
    since: Instant,
    /// Its queues, each with the slot of its key.
    queues: Vec<(u16, Bytes)>,
    /// It has been woken, and has not waited again.
    is_attempting: bool,
}

/// See the module.
pub(super) struct Blocking {
    home: (u64, u16),
    peers: Peers,
    mailbox: Option<Rc<Mailbox>>,
    /// This core's clients, what the listener has said of them since the last turn, and who is to go on.
    clients: BTreeMap<u64, Client>,
    waits: Vec<Wait>,
    woken: Vec<(u64, Wake)>,
    /// The leader that each shard's waits went to, and when all are due again.
    leaders: BTreeMap<u16, u64>,
    next_repeat: Option<Instant>,
    /// Since when the shards that have waiters of this core have been out of reach.
    unreachable: BTreeMap<u16, Instant>,
    /// Messages of other cores, each with the node that it is for.
    mail: Vec<(u64, Bytes)>,
    outbox: Outbox,
    /// The waiters of this core's shards.
    tables: BTreeMap<u16, WaiterTable>,
}

impl Blocking {
    pub(super) fn new(home: (u64, u16), peers: Peers, mailbox: Option<Rc<Mailbox>>) -> Self {
        Self {
            home,
            peers,
            mailbox,
            clients: BTreeMap::new(),
            waits: Vec::new(),
            woken: Vec::new(),
            leaders: BTreeMap::new(),
            next_repeat: None,
            unreachable: BTreeMap::new(),
            mail: Vec::new(),
            outbox: Outbox::default(),
            tables: BTreeMap::new(),
        }
    }

    /// Takes what the listener says of its clients, and hands back those that are to go on.
    #[inline]
    pub(super) fn exchange(&mut self, waits: &mut Vec<Wait>) -> Vec<(u64, Wake)> {
        self.waits.append(waits);
        std::mem::take(&mut self.woken)
    }

    /// Whether [`Blocking::exchange`] has clients to wake.
    #[inline]
    pub(super) fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    pub(super) fn receive(&mut self, node: u64, message: Bytes) {
        self.mail.push((node, message));
    }

    /// Whether another turn must follow at once.
    #[inline]
    pub(super) fn has_backlog(&self) -> bool {
        !self.waits.is_empty() || !self.woken.is_empty() || !self.outbox.0.is_empty()
    }

    /// Whether [`Blocking::advance`] may have something to do.
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.has_backlog()
            || !self.tables.is_empty()
            || !self.mail.is_empty()
            || self
                .mailbox
                .as_ref()
                .is_some_and(|mailbox| !mailbox.blocking.borrow().is_empty())
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.tables.values().filter_map(WaiterTable::next_deadline).min()
    }

    /// Sends and handles the messages that are due, and wakes the waiters whose turn it is.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>) {
        for wait in std::mem::take(&mut self.waits) {
            self.note(&wait, cx);
        }
        for message in self.mailbox.as_ref().map_or_default(|mailbox| mailbox.blocking.take()) {
            self.route(self.home.0, message, cx);
        }
        for (node, message) in std::mem::take(&mut self.mail) {
            self.deliver(node, message, cx);
        }
        self.flush(cx);
        self.tables.retain(|&shard, table| {
            let is_alive = |node| node == self.home.0 || self.peers.is_alive(node);
            let wake = &mut |waiter| self.outbox.wake(shard, waiter, Wake::Ready { shard });
            table.advance(cx.shards.member_mut(shard), cx.now, &is_alive, wake)
        });
        self.flush(cx);
    }

    /// Repeats this core's waits where that is due, and forgets other cores' that were not.
    pub(super) fn tick(&mut self, cx: &mut Context<'_>) {
        let now = cx.now;
        self.tables.values_mut().for_each(|table| table.expire(now));
        let has_new_leader = self
            .leaders
            .iter()
            .any(|(shard, leader)| self.leader(*shard, cx) != *leader);
        if has_new_leader || self.next_repeat.is_none_or(|at| at <= now) {
            self.next_repeat = Some(now + REPEAT);
            self.leaders.clear();
            self.wake_stranded(cx);
            for (number, client) in self.clients.iter().filter(|(_, client)| !client.is_attempting) {
                notify(&mut self.outbox, (self.home, *number), client, false, cx);
            }
        }
    }

    /// Appends the keys that the most clients of this core wait for, to the reply to `Diagnostics`.
    pub(super) fn encode(&self, now: Instant, out: &mut BytesMut) {
        let mut keys: BTreeMap<(u8, &[u8]), (u32, Instant)> = BTreeMap::new();
        for client in self.clients.values() {
            for (database, key, _) in client.queues.iter().filter_map(|(_, queue)| parts(queue)) {
                let (clients, since) = keys.entry((database, key)).or_insert((0, now));
                (*clients, *since) = (*clients + 1, client.since.min(*since));
            }
        }
        let mut keys = Vec::from_iter(keys);
        keys.sort_by_key(|(_, (clients, _))| std::cmp::Reverse(*clients));
        for ((database, key), (clients, since)) in keys.into_iter().take(REPORTED) {
            let mut audience = Audience::new(Waiting::Blocked, 1 << database, Key::new(key), clients);
            audience.longest_ms = now.saturating_duration_since(since).as_millis() as u64;
            audience.encode(out);
        }
    }

    /// Wakes the clients that no leader will.
    fn wake_stranded(&mut self, cx: &Context<'_>) {
        let queues = self.clients.values().flat_map(|client| &client.queues);
        let shards: BTreeSet<u16> = queues.map(|(slot, _)| cx.router.shard_of_slot(*slot)).collect();
        let unreachable = shards.into_iter().filter(|shard| !is_reachable(*shard, cx));
        let since = |shard| (shard, self.unreachable.get(&shard).copied().unwrap_or(cx.now));
        self.unreachable = unreachable.map(since).collect();
        let placement = cx.router.routing().placement;
        let is_stranded = |(slot, queue): &(u16, Bytes)| {
            let since = self.unreachable.get(&cx.router.shard_of_slot(*slot));
            since.is_some_and(|since| *since + CUT_OFF <= cx.now)
                || parts(queue).is_some_and(|(database, key, _)| placement.slot_of(database, key) != *slot)
        };
        for (number, client) in &mut self.clients {
            if !client.is_attempting && client.queues.iter().any(is_stranded) {
                client.is_attempting = true;
                self.woken.push((*number, Wake::Stranded));
            }
        }
    }

    fn note(&mut self, wait: &Wait, cx: &Context<'_>) {
        let waiter = (self.home, wait.waiter);
        if wait.keys.is_empty() {
            if let Some(client) = self.clients.remove(&wait.waiter) {
                notify(&mut self.outbox, waiter, &client, true, cx);
            }
            return;
        }
        let queues = wait.keys.iter().map(|waited| {
            let len = (waited.key.len() as u16).to_le_bytes();
            (
                waited.slot,
                [&[wait.database][..], &len, &waited.key, &waited.condition]
                    .concat()
                    .into(),
            )
        });
        let queues: Vec<(u16, Bytes)> = queues.collect();
        let client = self.clients.entry(wait.waiter).or_insert_with(|| Client {
            since: cx.now,
            queues: Vec::new(),
            is_attempting: false,
        });
        if client.queues != queues {
            notify(&mut self.outbox, waiter, client, true, cx);
        }
        (client.queues, client.is_attempting) = (queues, false);
        notify(&mut self.outbox, waiter, client, false, cx);
    }

    fn leader(&self, shard: u16, cx: &Context<'_>) -> u64 {
        cx.shards.context().map_or(self.home.0, |_| cx.map.shard(shard).leader)
    }

    fn flush(&mut self, cx: &mut Context<'_>) {
        for (head, messages) in std::mem::take(&mut self.outbox.0) {
            let mut node = head.home.0;
            if head.verb == WAITS {
                node = self.leader(head.shard, cx);
                self.leaders.entry(head.shard).or_insert(node);
            }
            let is_known = node != 0 || node == self.home.0;
            for message in messages.into_iter().filter(|_| is_known) {
                self.route(node, message.freeze(), cx);
            }
        }
    }

    /// Passes a message for a node to the core of this node that handles it, or sends it on.
    fn route(&mut self, node: u64, message: Bytes, cx: &mut Context<'_>) {
        let Some(head) = Head::take(&mut message.clone()).filter(|head| usize::from(head.shard) < cx.router.shards())
        else {
            return;
        };
        let is_for_waiters = head.verb == WAKES && node == self.home.0;
        match if is_for_waiters {
            head.home.1
        } else {
            cx.router.core_of(head.shard)
        } {
            core if core == self.home.1 => self.deliver(node, message, cx),
            core if core < cx.router.cores() => cx.replies.post(core, MeshMessage::Blocking(node, message)),
            _ => {}
        }
    }

    fn deliver(&mut self, node: u64, message: Bytes, cx: &Context<'_>) {
        let mut items = message.clone();
        let Some(head) = Head::take(&mut items).filter(|head| usize::from(head.shard) < cx.router.shards()) else {
            return;
        };
        if node != self.home.0 {
            let core = cx
                .shards
                .context()
                .and_then(|context| context.views.core(node, head.shard));
            let to = PeerId {
                node,
                core: core.unwrap_or(0),
            };
            // What is lost is repeated.
            let _ = self.peers.send(to, CONTROLLER, Kind::Blocking.code(), message);
        } else if head.verb == WAKES {
            while self.take_wake(head.shard, &mut items).is_some() {}
        } else {
            while self.take_wait(head, &mut items, (cx.now, cx.limit_bytes)).is_some() {}
        }
    }

    fn take_wake(&mut self, shard: u16, items: &mut Bytes) -> Option<()> {
        let number = items.try_get_u64_le().ok()?;
        let is_over_limit = items.try_get_u8().ok()? == 1;
        if let Some(client) = self.clients.get_mut(&number) {
            client.is_attempting = true;
            self.woken.push((
                number,
                if is_over_limit {
                    Wake::OverLimit
                } else {
                    Wake::Ready { shard }
                },
            ));
        }
        Some(())
    }

    fn take_wait(&mut self, head: Head, items: &mut Bytes, (now, limit_bytes): (Instant, usize)) -> Option<()> {
        let waiter = Waiter {
            home: head.home,
            number: items.try_get_u64_le().ok()?,
        };
        let since = now
            .checked_sub(Duration::from_micros(items.try_get_u64_le().ok()?))
            .unwrap_or(now);
        let queues = (0..items.try_get_u16_le().ok()?).map(|_| {
            let len = items.try_get_u32_le().ok()? as usize;
            (len <= items.len()).then(|| items.split_to(len))
        });
        let room_bytes = limit_bytes.saturating_sub(self.tables.values().map(WaiterTable::bytes).sum());
        let queues = queues.collect::<Option<Vec<_>>>()?;
        let table = self.tables.entry(head.shard).or_default();
        if !table.set(waiter, (since, now), &queues, room_bytes) {
            self.outbox.wake(head.shard, waiter, Wake::OverLimit);
        }
        Some(())
    }
}

/// Whether this node is a member that reaches a shard's leader and a majority of its replicas.
fn is_reachable(shard: u16, cx: &Context<'_>) -> bool {
    let Some(groups) = cx.shards.context() else { return true };
    let is_reached = |node: u64| node == groups.node || groups.transport.is_alive(node);
    let has_majority = groups.views.with(|view| {
        let nodes = view.targets(shard);
        2 * nodes.iter().filter(|node| is_reached(**node)).count() > nodes.len()
    });
    has_majority && is_reached(cx.map.shard(shard).leader) && !cx.replies.is_removed()
}

/// Queues a client's wait for each of its shards, or that it `has_left`.
fn notify(outbox: &mut Outbox, (home, number): ((u64, u16), u64), client: &Client, has_left: bool, cx: &Context<'_>) {
    let mut shards: BTreeMap<u16, Vec<&Bytes>> = BTreeMap::new();
    for (slot, queue) in &client.queues {
        shards
            .entry(cx.router.shard_of_slot(*slot))
            .or_default()
            .extend((!has_left).then_some(queue));
    }
    for (shard, queues) in shards {
        let message = outbox.open(Head {
            verb: WAITS,
            shard,
            home,
        });
        message.put_u64_le(number);
        message.put_u64_le(cx.now.saturating_duration_since(client.since).as_micros() as u64);
        message.put_u16_le(queues.len() as u16);
        for queue in queues {
            message.put_u32_le(queue.len() as u32);
            message.put_slice(queue);
        }
    }
}
