//! The node's environment, made of memory.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn, ready};
use std::panic::resume_unwind;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use generation_env::disk::Disk;
use generation_env::types::failpoints;
use generation_env::types::mesh::MeshMessage;
use generation_env::{CoreId, Datagram, Env, Environment, Task, Transmit};
use generation_node::StartError;

use crate::disk::SimDisk;
use crate::executor::Crashed;
use crate::failpoints::{Kill, Strike};
use crate::gossip::Gossips;
use crate::network::{ClosedPorts, Host};
use crate::sleep::until_node_time;
use crate::storage::rot::Rot;
use crate::world::{TimerKey, World};

/// How much later than its deadline a park ends: timers of real executors are late by some microseconds, never early.
const PARK_OVERSHOOT: Duration = Duration::from_micros(50);

/// The environment of one core of one simulated node.
#[derive(Debug, Clone)]
pub struct SimEnv {
    pub(crate) world: Rc<RefCell<World>>,
    pub(crate) node: usize,
    pub(crate) core: CoreId,
    /// Ends the park that is pending on this very value.
    park_timer: Cell<Option<TimerKey>>,
}

impl SimEnv {
    pub(crate) fn new(world: &Rc<RefCell<World>>, node: usize, core: CoreId) -> Self {
        failpoints::arm();
        Self {
            world: Rc::clone(world),
            node,
            core,
            park_timer: Cell::new(None),
        }
    }

    /// This core as the node takes it.
    pub fn handle(&self) -> Env {
        Env::new(self.clone())
    }

    /// Makes a task of this core, which is not polled while the core is stuck.
    pub(crate) fn on_core(&self, mut task: Task) -> Task {
        let world = Rc::clone(&self.world);
        let node = self.node;
        let core = usize::from(self.core);
        Box::pin(poll_fn(move |context| {
            if let Some(ready) = &mut world.borrow_mut().nodes[node].cores[core].stuck {
                ready.push(context.waker().clone());
                return Poll::Pending;
            }
            task.as_mut().poll(context)
        }))
    }

    /// Runs `task` on this core until it ends.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.spawn_task(Box::pin(task));
    }

    /// Ends the node, in the middle of whatever it does.
    pub(crate) fn die(&self) -> ! {
        self.world.borrow_mut().nodes[self.node].dying = Some(Kill::Process);
        resume_unwind(Box::new(Crashed))
    }

    /// Ends the node because what it has on its disk is damaged.
    ///
    /// # Panics
    /// Where no bits have flipped: nothing else that happens in a run makes a disk unusable.
    pub(crate) fn refuse(&self, error: &StartError) -> ! {
        let rot = self.world.borrow().nodes[self.node].storage.rot;
        assert_ne!(rot, Rot::Sound, "node {}: {error}", self.node);
        self.world.borrow_mut().nodes[self.node].storage.rot = Rot::Refused;
        self.die()
    }
}

impl SimEnv {
    /// Whether all cores of the node have ended.
    pub(crate) fn has_stopped(&self) -> bool {
        self.world.borrow().nodes[self.node].running.get() == 0
    }

    /// Has the node gossip once, over the network as it is.
    pub(crate) fn gossip(&self, gossips: &Gossips) {
        let mut world = self.world.borrow_mut();
        let world = &mut *world;
        let links = &world.links;
        let weather = &world.weather;
        let dice = &mut world.dice;
        let nodes = &world.nodes;
        let passes = |from: usize, to: usize| {
            let fate = links.fate(weather, dice, Host::Node(from), Some(Host::Node(to)));
            fate[0].is_some() && !nodes[to].frozen
        };
        gossips.model().round(self.node, world.now - world.start, passes);
    }
}

impl Environment for SimEnv {
    fn disk(&self) -> Disk {
        Disk::new(SimDisk::new(&self.world, self.node, &format!("core-{}", self.core)))
    }

    fn core(&self) -> CoreId {
        self.core
    }

    fn cores(&self) -> CoreId {
        self.world.borrow().nodes[self.node].cores.len() as CoreId
    }

    fn now(&self) -> Instant {
        self.world.borrow_mut().read_clock(self.node)
    }

    fn newest_format(&self) -> u8 {
        self.world.borrow().nodes[self.node].format
    }

    fn since_boot(&self) -> Duration {
        let world = self.world.borrow();
        world.nodes[self.node].clock.since_boot(world.now)
    }

    fn unix_ms(&self) -> u64 {
        let world = self.world.borrow();
        world.nodes[self.node].clock.unix_ms(world.now)
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        self.world.borrow_mut().dice.fill(bytes);
    }

    fn spawn_task(&self, task: Task) {
        let task = self.on_core(task);
        self.world.borrow_mut().spawned.push((self.node, task));
    }

    fn sleep_until(&self, deadline: Instant) -> Task {
        Box::pin(until_node_time(&self.world, self.node, deadline))
    }

    fn advance(&self) -> bool {
        true
    }

    fn receive(&self, limit: usize, datagrams: &mut Vec<Datagram>) -> usize {
        let mut world = self.world.borrow_mut();
        let inbox = &mut world.nodes[self.node].cores[usize::from(self.core)];
        let count = limit.min(inbox.datagrams.len());
        let bytes = inbox
            .datagrams
            .range(..count)
            .map(|datagram| datagram.payload.len())
            .sum();
        datagrams.extend(inbox.datagrams.drain(..count));
        let now = world.now;
        world.nodes[self.node].clock.charge(now, bytes);
        count
    }

    fn transmit(&self, transmit: &Transmit, payload: &[u8]) -> bool {
        let mut world = self.world.borrow_mut();
        // A node that is struck in the middle of a turn sends nothing more before it thaws.
        if world.freezing.contains(&self.node) {
            return false;
        }
        let now = world.now;
        world.nodes[self.node].clock.charge(now, payload.len());
        let size = transmit.segment_size.unwrap_or(payload.len()).max(1);
        for datagram in payload.chunks(size) {
            world.send(Host::Node(self.node), transmit.remote, datagram);
        }
        true
    }

    fn is_port_closed(&self, addr: std::net::SocketAddr) -> Pin<Box<dyn Future<Output = bool> + '_>> {
        let world = self.world.borrow();
        Box::pin(ready(match world.weather.closed_ports {
            ClosedPorts::Unreported => false,
            ClosedPorts::Reported => world.nodes.iter().any(|node| node.addr == addr && !node.up),
            ClosedPorts::Forged => true,
        }))
    }

    fn mesh_send(&self, to: CoreId, message: MeshMessage) -> Result<(), MeshMessage> {
        let mut world = self.world.borrow_mut();
        let capacity = world.weather.mesh_capacity;
        world.trace_mesh(self.core, to, &message);
        let inbox = &mut world.nodes[self.node].cores[usize::from(to)];
        if inbox.messages.len() >= capacity {
            return Err(message);
        }
        inbox.messages.push_back((self.core, message));
        inbox.wake();
        Ok(())
    }

    fn mesh_receive(&self, limit: usize, messages: &mut Vec<(CoreId, MeshMessage)>) -> usize {
        let mut world = self.world.borrow_mut();
        let inbox = &mut world.nodes[self.node].cores[usize::from(self.core)];
        let count = limit.min(inbox.messages.len());
        messages.extend(inbox.messages.drain(..count));
        count
    }

    fn poll_park(&self, context: &mut Context<'_>, deadline: Option<Instant>, _: bool) -> Poll<()> {
        let number = self.node;
        let core = usize::from(self.core);
        let mut world = self.world.borrow_mut();
        if let Some(timer) = self.park_timer.take() {
            world.cancel(timer);
        }
        if world.freezing.contains(&number) {
            // It takes a turn as soon as it thaws.
            world.nodes[number].cores[core].woken = true;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let now = world.node_now(number);
        let node = &mut world.nodes[number];
        let inbox = &mut node.cores[core];
        let stop = node.stopping && !std::mem::replace(&mut inbox.stop_seen, node.stopping);
        let due = deadline.is_some_and(|deadline| deadline <= now);
        let woken = std::mem::take(&mut inbox.woken);
        let has_others = stop || woken || !inbox.messages.is_empty() || inbox.listener.has_events();
        if has_others || due || !inbox.datagrams.is_empty() {
            inbox.woke_for_datagrams = !has_others && !inbox.datagrams.is_empty();
            world.counters.wake_ups += 1;
            return Poll::Ready(());
        }
        inbox.waker = Some(context.waker().clone());
        if let Some(deadline) = deadline {
            let waker = context.waker().clone();
            let timer = world.wake_at_node_time(number, deadline + PARK_OVERSHOOT, waker);
            self.park_timer.set(Some(timer));
        }
        Poll::Pending
    }

    fn woke_for_datagrams(&self) -> bool {
        let mut world = self.world.borrow_mut();
        std::mem::take(&mut world.nodes[self.node].cores[usize::from(self.core)].woke_for_datagrams)
    }

    fn cancel_park(&self) {
        if let Some(timer) = self.park_timer.take() {
            self.world.borrow_mut().cancel(timer);
        }
    }

    fn wake(&self) {
        let mut world = self.world.borrow_mut();
        let inbox = &mut world.nodes[self.node].cores[usize::from(self.core)];
        inbox.woken = true;
        inbox.wake();
    }

    fn stopping(&self) -> bool {
        self.world.borrow().nodes[self.node].stopping
    }

    fn point(&self, point: &'static str) {
        // A node that unwinds already is dead.
        if std::thread::panicking() {
            return;
        }
        let mut world = self.world.borrow_mut();
        let world = &mut *world;
        match world.ambushes.pass(&mut world.dice, self.node, point) {
            None => {}
            Some(Strike::Kill(how)) => {
                world.counters.ambushes += 1;
                world.nodes[self.node].dying = Some(how);
                resume_unwind(Box::new(Crashed));
            }
            Some(Strike::Freeze) => {
                world.freezing.push(self.node);
            }
        }
    }
}
