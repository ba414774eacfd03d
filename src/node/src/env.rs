//! The one seam between a node and the world: time, randomness, tasks, datagrams, disk, and the mesh between the cores of a node.
//!
//! Production implements it over glommio and io_uring (`generation-runtime`), tests over a deterministic simulator
//! (`generation-sim`). Nothing else in this crate reads a clock, opens a socket, spawns a thread or draws a random number.
//!
//! An `Env` belongs to one core. It is used from that core's executor only, so none of its methods needs `&mut self`, `Send` or
//! `Sync`; what crosses cores is [`MeshMessage`], by value.

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

pub use crate::types::datagram::Datagram;
pub use crate::types::ids::CoreId;
use crate::types::mesh::MeshMessage;

pub mod disk;
pub mod rooted;
pub mod tcp;

/// Where and how a buffer of outgoing datagrams goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transmit {
    /// Destination of every segment.
    pub remote: SocketAddr,
    /// The local address to send from, where it matters (a host with several).
    pub local_ip: Option<IpAddr>,
    /// The two ECN bits of the IP header.
    pub ecn: u8,
    /// `Some(n)`: the buffer is a train of datagrams of `n` bytes each (the last may be shorter), to be sent with GSO.
    pub segment_size: Option<usize>,
}

/// What one core of a node takes from the world. A handle: clones are the same core.
pub trait Env: Clone + 'static {
    /// The core's directory.
    type Disk: disk::Disk;

    /// This core.
    fn core(&self) -> CoreId;

    /// How many cores the node has, at least 1.
    fn cores(&self) -> CoreId;

    /// Monotonic time. All deadlines in this crate are on this clock.
    fn now(&self) -> Instant;

    /// Time since the machine was started, what it was suspended for included: while [`now`](Self::now) may stand still, this goes on.
    fn since_boot(&self) -> Duration;

    /// Wall-clock time in milliseconds since the Unix epoch. It may jump, backwards too; shard time is made monotonic from it.
    fn unix_ms(&self) -> u64;

    /// Fills `bytes` with cryptographically secure random bytes (in the simulator: from the seed).
    fn fill_random(&self, bytes: &mut [u8]);

    /// The core's own directory.
    fn disk(&self) -> Self::Disk;

    /// The node's directory, which holds that of core N as `core-N`. `None`: the number of cores cannot change.
    fn node_disk(&self) -> Option<Self::Disk> {
        None
    }

    /// Runs `task` on this core until it ends. It is not cancelled by the caller's going away, and not polled within this call: the
    /// caller may hold what the task will want.
    fn spawn(&self, task: impl Future<Output = ()> + 'static);

    /// Completes at `deadline` or a little later, never before.
    fn sleep_until(&self, deadline: Instant) -> impl Future<Output = ()>;

    /// Takes in the completions of the disk, and lets every other runnable task of this core have a turn.
    fn yield_now(&self) -> impl Future<Output = ()>;

    /// Appends the datagrams that have arrived, without waiting, at most `limit` of them; returns how many.
    fn receive(&self, limit: usize, datagrams: &mut Vec<Datagram>) -> usize;

    /// Sends `payload` as `transmit` says. Returns `false` when the socket's buffer is full: the caller keeps the buffer and
    /// tries again on a later turn. Other failures (an unreachable host) count as a lost datagram, which QUIC repairs.
    fn transmit(&self, transmit: &Transmit, payload: &[u8]) -> bool;

    /// Probes a UDP address, and returns whether its host answers that nothing listens there, as it does after the process has exited. It
    /// takes 100 ms at most. The answer is a hint: it is not authenticated, and a firewall may drop or imitate it.
    fn is_port_closed(&self, _addr: SocketAddr) -> impl Future<Output = bool> {
        std::future::ready(false)
    }

    /// The newest format that the node announces. A simulation lowers it, to run what a cluster does until all its nodes are upgraded.
    fn newest_format(&self) -> u8 {
        generation_engine::format::NEWEST
    }

    /// Heap allocations of this core's thread since its start; 0 where they are not counted.
    fn allocations(&self) -> u64 {
        0
    }

    /// Queues `message` for another core of this node and makes sure that the core will see it. Gives the message back when that
    /// core's queue is full: the caller answers `Busy`.
    fn mesh_send(&self, to: CoreId, message: MeshMessage) -> Result<(), MeshMessage>;

    /// Appends the messages other cores have sent here, with their senders, at most `limit`; returns how many.
    fn mesh_receive(&self, limit: usize, messages: &mut Vec<(CoreId, MeshMessage)>) -> usize;

    /// Waits until a datagram or a mesh message may have arrived, a stop was asked for, the socket may have room again,
    /// [`wake`](Self::wake) was called, or `deadline` has come. It may return early for no reason; it must never miss one of those.
    fn park(&self, deadline: Option<Instant>) -> impl Future<Output = ()>;

    /// Ends the [`park`](Self::park) under way, or if there is none the next one. For tasks of this core that leave work for the
    /// one that parks.
    fn wake(&self);

    /// From now on a [`park`](Self::park) sleeps at once, and does not first spin for the next arrival.
    fn forbid_spinning(&self) {}

    /// Whether the node was asked to stop. Once `true` it stays so.
    fn stopping(&self) -> bool;

    /// The node passes one of its [points](crate::types::failpoints), at which a simulation may strike. Elsewhere this does nothing and leaves
    /// nothing in the program.
    #[inline]
    fn point(&self, _point: &'static str) {}
}
