//! The one seam between a node and the world: time, randomness, tasks, datagrams, disk, and the mesh between the cores of a node.
//!
//! Production implements it over io_uring or epoll (`generation-runtime`), tests over a deterministic simulator
//! (`generation-sim`). Nothing else in a node reads a clock, opens a socket, spawns a thread or draws a random number.
//!
//! [`Env`] is a handle over a trait object, and so are [`Disk`] and its files: the node is compiled once, and the server and the
//! simulator link the same code. What every turn calls allocates nothing, so a park is a method to poll and not a boxed future.
//!
//! An `Env` belongs to one core. It is used from that core's executor only, so none of its methods needs `&mut self`, `Send` or
//! `Sync`; what crosses cores is [`MeshMessage`], by value.

use std::fmt;
use std::future::{Future, poll_fn};
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use generation_engine::PlainChunk;

use self::disk::Disk;
pub use crate::types::datagram::Datagram;
pub use crate::types::ids::CoreId;
use crate::types::mesh::MeshMessage;

pub mod disk;
pub mod tcp;
pub mod types;

/// Where and how a buffer of outgoing datagrams goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transmit {
    /// Destination of every segment.
    pub remote: SocketAddr,
    /// The local address to send from, where it matters (a host with several).
    pub local_ip: Option<IpAddr>,
    /// The two ECN bits of the IP header.
    pub ecn: u8,
    /// `Some(n)`: the buffer is a batch of datagrams of `n` bytes each (the last may be shorter), to be sent with GSO.
    pub segment_size: Option<usize>,
}

/// A future that borrows nothing, and ends without a result.
pub type Task = LocalBoxFuture<'static, ()>;

/// What one core of a node takes from the world. The node holds it as an [`Env`].
pub trait Environment: 'static {
    /// This core.
    fn core(&self) -> CoreId;

    /// How many cores the node has, at least 1.
    fn cores(&self) -> CoreId;

    /// Monotonic time. All deadlines of a node are on this clock.
    fn now(&self) -> Instant;

    /// Time since the machine was started, what it was suspended for included: while [`now`](Self::now) may stand still, this goes on.
    fn since_boot(&self) -> Duration;

    /// Wall-clock time in milliseconds since the Unix epoch. It may jump, backwards too; shard time is made monotonic from it.
    fn unix_ms(&self) -> u64;

    /// Fills `bytes` with cryptographically secure random bytes (in the simulator: from the seed).
    fn fill_random(&self, bytes: &mut [u8]);

    /// The core's own directory.
    fn disk(&self) -> Disk;

    /// The node's directory, which holds that of core N as `core-N`. `None`: the number of cores cannot change.
    fn node_disk(&self) -> Option<Disk> {
        None
    }

    /// Runs `task` on this core until it ends. It is not cancelled by the caller's going away, and not polled within this call: the
    /// caller may hold what the task will want.
    fn spawn_task(&self, task: Task);

    /// Completes at `deadline` or a little later, never before.
    fn sleep_until(&self, deadline: Instant) -> Task;

    /// Takes in the completions of the disk, and returns whether another task of this core may be runnable.
    fn advance(&self) -> bool;

    /// Appends the datagrams that have arrived, without waiting, at most `limit` of them; returns how many.
    fn receive(&self, limit: usize, datagrams: &mut Vec<Datagram>) -> usize;

    /// Sends `payload` as `transmit` says. Returns `false` when the socket's buffer is full: the caller keeps the buffer and
    /// tries again on a later turn. Other failures (an unreachable host) count as a lost datagram, which QUIC repairs.
    fn transmit(&self, transmit: &Transmit, payload: &[u8]) -> bool;

    /// How many sends of this core the kernel has refused since its start. Their datagrams are lost.
    fn refused_sends(&self) -> u64 {
        0
    }

    /// Probes a UDP address, and returns whether its host answers that nothing listens there, as it does after the process has exited. It
    /// takes 100 ms at most. The answer is a hint: it is not authenticated, and a firewall may drop or imitate it.
    fn is_port_closed(&self, _addr: SocketAddr) -> LocalBoxFuture<'_, bool> {
        Box::pin(std::future::ready(false))
    }

    /// The newest format that the node announces. A simulation lowers it, to run what a cluster does until all its nodes are upgraded.
    fn newest_format(&self) -> u8 {
        generation_proto::format::NEWEST
    }

    /// Heap allocations of this core's thread since its start; 0 where they are not counted.
    fn allocations(&self) -> u64 {
        0
    }

    /// For how long this core has waited for work since its start; `None` where that is not measured.
    fn idle_time(&self) -> Option<std::time::Duration> {
        None
    }

    /// How to ask the allocator whether a block had better move; `None` where it cannot tell.
    fn is_sparse(&self) -> Option<generation_engine::IsSparse> {
        None
    }

    /// Has a chunk collapsed into a huge page, off this core. It is advice, and may be ignored.
    fn collapse(&self, _chunk: PlainChunk) {}

    /// Notes that this core has done work after which the allocator may have free memory to return to the system.
    fn note_activity(&self) {}

    /// Notes that a turn begins at `now`. Returns how long the last one took, until the core began to wait or until `now`; zero where
    /// that is not measured. It reads no clock.
    fn begin_turn(&self, _now: Instant) -> Duration {
        Duration::ZERO
    }

    /// Queues `message` for another core of this node and makes sure that the core will see it. Gives the message back when that
    /// core's queue is full: the caller answers `Busy`.
    fn mesh_send(&self, to: CoreId, message: MeshMessage) -> Result<(), MeshMessage>;

    /// Appends the messages other cores have sent here, with their senders, at most `limit`; returns how many.
    fn mesh_receive(&self, limit: usize, messages: &mut Vec<(CoreId, MeshMessage)>) -> usize;

    /// Polls a [park](Env::park). `is_resumed`: the previous call was for the same park, and left it pending.
    fn poll_park(&self, context: &mut Context<'_>, deadline: Option<Instant>, is_resumed: bool) -> Poll<()>;

    /// Whether nothing but datagrams ended the last [park](Env::park): no message, TCP event, wake-up or stop. It says so only once.
    fn woke_for_datagrams(&self) -> bool {
        false
    }

    /// Releases what a pending park holds. It is not polled again.
    fn cancel_park(&self) {}

    /// Ends the [park](Env::park) under way, or if there is none the next one. For tasks of this core that leave work for the
    /// one that parks.
    fn wake(&self);

    /// From now on a [park](Env::park) sleeps at once, and does not first spin for the next arrival.
    fn forbid_spinning(&self) {}

    /// Whether the node was asked to stop. Once `true` it stays so.
    fn stopping(&self) -> bool;

    /// The node passes one of its [points](crate::types::failpoints), at which a simulation may strike. It is called only
    /// after [`arm`](crate::types::failpoints::arm).
    fn point(&self, _point: &'static str) {}
}

/// One core's [`Environment`]. A handle: clones are the same core.
#[derive(Clone)]
pub struct Env(Rc<dyn Environment>);

impl Env {
    /// Wraps an implementation.
    pub fn new(environment: impl Environment) -> Self {
        Self(Rc::new(environment))
    }

    /// As [`Environment::spawn_task`], for any future.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.0.spawn_task(Box::pin(task));
    }

    /// Takes in the completions of the disk, and lets every other runnable task of this core have a turn.
    pub async fn yield_now(&self) {
        if self.0.advance() {
            defer().await;
        }
    }

    /// Waits until a datagram or a mesh message may have arrived, a stop was asked for, the socket may have room again,
    /// [`wake`](Environment::wake) was called, or `deadline` has come. It may return early for no reason; it never misses one of
    /// those. A core has one park at a time.
    #[inline]
    pub fn park(&self, deadline: Option<Instant>) -> impl Future<Output = ()> {
        Park {
            environment: &*self.0,
            deadline,
            is_pending: false,
        }
    }
}

impl Deref for Env {
    type Target = dyn Environment;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl fmt::Debug for Env {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Env").field("core", &self.core()).finish()
    }
}

struct Park<'a> {
    environment: &'a dyn Environment,
    deadline: Option<Instant>,
    is_pending: bool,
}

impl Future for Park<'_> {
    type Output = ();

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let poll = self.environment.poll_park(context, self.deadline, self.is_pending);
        self.is_pending = poll.is_pending();
        poll
    }
}

impl Drop for Park<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.is_pending {
            self.environment.cancel_park();
        }
    }
}

/// Puts the calling task behind the other runnable tasks of its executor.
pub async fn defer() {
    let mut is_deferred = false;
    poll_fn(|context| {
        if std::mem::replace(&mut is_deferred, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
