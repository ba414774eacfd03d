//! [`CoreEnv`]: one core's world, over one UDP socket and either [`Backend`].
//!
//! # How a core waits
//! Everything that a core can wait for is looked at by the core itself, between its turns: its socket, its mesh rings, its files'
//! completions ([`files`]) and the few timers that are not the loop's own ([`timers`]). The [`executor`] only polls tasks: glommio's reactor, and
//! the three rings that has, are never visited. When there is nothing to do and no task can run ([`tasks`]), a park first
//! spins if that pays ([`spin`]), then blocks the thread in one `ppoll` on the socket, the core's waker, and one descriptor each for files and TCP.
//! Nothing can become runnable that this would hold up.
//!
//! A park that ends for another reason than a datagram, just after the socket was seen empty, spares the next turn its receive call. One
//! observation spares one call, so a core that never sleeps still reads its socket in every other turn.

mod disk;
mod executor;
mod files;
mod mesh;
mod purge;
mod spin;
mod tasks;
mod tcp;
mod timers;
mod turns;
mod wake;
mod write_cache;

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use generation_engine::PlainChunk;
use generation_env::disk::Disk;
use generation_env::tcp::Tcp;
use generation_env::types::mesh::MeshMessage;
use generation_env::{CoreId, Datagram, Env, Environment, Task, Transmit, defer};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

pub use disk::{CoreDisk, CoreFile, FileBytes};
pub use executor::Executor;
pub use mesh::{MeshEnd, mesh};
pub use wake::CoreWaker;

use crate::backend::Backend;
use crate::net::port::CoreSocket;
use crate::net::probe::Probe;
use files::Files;
use spin::Spin;
use tasks::Runnable;
use tcp::Sockets;
use timers::Timers;

/// Messages each ring of the mesh holds. With requests of a few kilobytes a full ring is some megabytes.
pub const MESH_CAPACITY: usize = 1024;
/// How soon the kernel is offered again what it did not take.
const OFFER_AGAIN: Duration = Duration::from_millis(1);
/// When the answer to a port probe is looked for, counted from the probe.
const PROBE_CHECKS_MS: [u64; 4] = [1, 5, 25, 90];

/// What the cores of a node share: the request to stop, and everybody's waker.
#[derive(Debug)]
pub struct Shared {
    stopping: AtomicBool,
    wakers: Vec<CoreWaker>,
    /// By core: something that is no datagram and no message waits for it.
    notified: Vec<AtomicBool>,
}

impl Shared {
    /// For a node of `cores` cores.
    pub fn new(cores: CoreId) -> io::Result<Arc<Self>> {
        let wakers = (0..cores).map(|_| CoreWaker::new()).collect::<io::Result<_>>()?;
        Ok(Arc::new(Self {
            stopping: AtomicBool::new(false),
            wakers,
            notified: (0..cores).map(|_| AtomicBool::new(false)).collect(),
        }))
    }

    /// Ends the park under way of a core, or if there is none the next one. May be called from any thread, which has put down before
    /// what the core is to find.
    pub fn notify(&self, core: CoreId) {
        let core = usize::from(core);
        if !self.notified[core].swap(true, Ordering::AcqRel) {
            self.wakers[core].wake();
        }
    }

    /// Whether the cores were asked to stop.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Asks all cores to stop gracefully. May be called from any thread, more than once.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        for waker in &self.wakers {
            waker.wake();
        }
    }
}

/// What a core takes from the kernel for its files and TCP sockets. It stays on the thread that made it.
pub struct CoreIo {
    backend: Backend,
    files: Files,
    tcp: Option<Sockets>,
}

impl CoreIo {
    /// `has_tcp`: the core will [listen](CoreEnv::listen).
    pub fn new(backend: Backend, has_tcp: bool) -> io::Result<Self> {
        Ok(Self {
            backend,
            files: Files::new(backend)?,
            tcp: has_tcp.then(|| Sockets::new(backend)).transpose()?,
        })
    }
}

/// What one core is made from. It is moved to the core's thread and becomes a [`CoreEnv`] there.
pub struct CoreParts {
    /// Which core.
    pub core: CoreId,
    /// Its socket, one of a [`crate::net::port::Port`].
    pub socket: UdpSocket,
    /// Its end of the mesh.
    pub mesh: MeshEnd<MeshMessage>,
    /// What it shares with the others.
    pub shared: Arc<Shared>,
    /// Its own directory.
    pub directory: PathBuf,
}

/// One core's world. A handle: clones are the same core.
#[derive(Clone)]
pub struct CoreEnv {
    core: Rc<Core>,
}

struct Core {
    id: CoreId,
    socket: CoreSocket,
    mesh: MeshEnd<MeshMessage>,
    shared: Arc<Shared>,
    backend: Backend,
    disk: CoreDisk,
    files: Files,
    tcp: Option<Sockets>,
    timers: Rc<Timers>,
    runnable: Runnable,
    /// Spawned tasks that have not ended.
    under_way: Cell<usize>,
    /// Whether the request to stop was reported; before that it ends every park.
    stop_seen: Cell<bool>,
    /// A task of this core asked for the end of a park.
    woken: Cell<bool>,
    /// The last sleep ended for the socket alone.
    woke_for_datagrams: Cell<bool>,
    /// What [`Core::advance`] has last returned in the park under way.
    is_behind: Cell<bool>,
    /// Arrivals since the last park.
    arrivals: Cell<usize>,
    /// The time that it has spun or slept. It is measured only where other cores could take some of its work.
    idle_time: Cell<Duration>,
    socket_state: Cell<SocketState>,
    /// `None`: it never spins.
    spin: RefCell<Option<Spin>>,
    collector: purge::Collector,
    turns: turns::TurnTimer,
}

/// What a core knows of its socket's receive queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SocketState {
    Unknown,
    /// This turn's receive call has emptied it.
    Drained,
    /// The next turn need not ask.
    Empty,
}

impl CoreEnv {
    /// Makes the environment of a core. It must be used on an [`Executor`] of the same backend as `io`.
    pub fn new(parts: CoreParts, io: CoreIo) -> io::Result<Self> {
        let socket = CoreSocket::new(parts.socket)?;
        Ok(Self {
            core: Rc::new(Core {
                id: parts.core,
                socket,
                mesh: parts.mesh,
                shared: parts.shared,
                backend: io.backend,
                disk: CoreDisk::new(io.files.clone(), parts.directory)?,
                files: io.files,
                tcp: io.tcp,
                timers: Rc::default(),
                runnable: Runnable::default(),
                under_way: Cell::new(0),
                stop_seen: Cell::new(false),
                woken: Cell::new(false),
                woke_for_datagrams: Cell::new(false),
                is_behind: Cell::new(false),
                arrivals: Cell::new(0),
                idle_time: Cell::default(),
                socket_state: Cell::new(SocketState::Unknown),
                collector: purge::Collector::default(),
                turns: turns::TurnTimer::default(),
                spin: RefCell::new(Some(Spin::default())),
            }),
        })
    }

    /// Runs a future of this core's to its end. Everything that can wait in this environment is run inside this.
    ///
    /// # Panics
    /// If the future does.
    pub async fn drive<F: Future>(&self, future: F) -> F::Output {
        let core = &*self.core;
        let mut output = None;
        let mut task = core.runnable.track(async { output = Some(future.await) });
        let mut polled = async || {
            let mut task = Pin::new(&mut task);
            poll_fn(|context| Poll::Ready(task.as_mut().poll(context).is_ready())).await
        };
        while !polled().await {
            let behind = core.advance();
            if !core.runnable.any() {
                core.sleep_without_socket(behind);
            } else if core.under_way.get() > 0 {
                defer().await;
            }
        }
        drop(task);
        output.expect("invariant: a task that has ended has its output")
    }

    /// Takes the core's TCP listeners. Their events end a park, so they must be polled in every turn.
    pub fn listen(&self, listeners: Vec<TcpListener>) -> io::Result<Rc<dyn Tcp>> {
        let tcp = self.core.tcp.as_ref();
        tcp.ok_or_else(|| io::Error::other("the core was started without TCP"))?
            .listen(listeners)
    }

    /// This core as the node takes it.
    pub fn handle(&self) -> Env {
        Env::new(self.clone())
    }

    /// Whether the kernel may fragment what is sent, in which case a path's MTU cannot be probed.
    pub fn may_fragment(&self) -> bool {
        self.core.socket.may_fragment()
    }
}

/// Counts one task for as long as it lives.
struct UnderWay(Rc<Core>);

impl UnderWay {
    fn new(core: &Rc<Core>) -> Self {
        core.under_way.set(core.under_way.get() + 1);
        Self(Rc::clone(core))
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.0.under_way.set(self.0.under_way.get() - 1);
    }
}

impl Environment for CoreEnv {
    fn node_disk(&self) -> Option<Disk> {
        self.core.disk.parent().map(Disk::new)
    }

    fn disk(&self) -> Disk {
        Disk::new(self.core.disk.clone())
    }

    fn core(&self) -> CoreId {
        self.core.id
    }

    fn cores(&self) -> CoreId {
        self.core.shared.wakers.len() as CoreId
    }

    fn now(&self) -> Instant {
        Instant::now()
    }

    fn since_boot(&self) -> Duration {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        Duration::try_from(time).expect("the time since the machine was started is not negative")
    }

    fn unix_ms(&self) -> u64 {
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| since.as_secs() * 1_000 + u64::from(since.subsec_millis()))
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        getrandom::fill(bytes)
            .expect("the kernel's random generator, which has no way to fail once the machine has booted");
    }

    fn spawn_task(&self, task: Task) {
        let under_way = UnderWay::new(&self.core);
        let task = self.core.runnable.track(async move {
            task.await;
            drop(under_way);
        });
        executor::spawn(self.core.backend, task);
    }

    fn sleep_until(&self, deadline: Instant) -> Task {
        Box::pin(self.core.timers.sleep(deadline))
    }

    fn advance(&self) -> bool {
        self.core.advance();
        self.core.runnable.any()
    }

    fn receive(&self, limit: usize, datagrams: &mut Vec<Datagram>) -> usize {
        let core = &*self.core;
        if core.socket_state.replace(SocketState::Unknown) == SocketState::Empty && !core.socket.has_ready() {
            return 0;
        }
        let count = core.socket.receive(limit, datagrams);
        if count < limit {
            core.socket_state.set(SocketState::Drained);
        }
        core.arrived(count)
    }

    fn transmit(&self, transmit: &Transmit, payload: &[u8]) -> bool {
        self.core.socket.transmit(transmit, payload)
    }

    fn refused_sends(&self) -> u64 {
        self.core.socket.refused_sends()
    }

    fn is_port_closed(&self, addr: SocketAddr) -> Pin<Box<dyn Future<Output = bool> + '_>> {
        Box::pin(async move {
            let Ok(probe) = Probe::send(addr) else { return false };
            let sent = Instant::now();
            for wait_ms in PROBE_CHECKS_MS {
                self.sleep_until(sent + Duration::from_millis(wait_ms)).await;
                if probe.is_refused() {
                    return true;
                }
            }
            false
        })
    }

    fn allocations(&self) -> u64 {
        generation_allocator::allocations()
    }

    fn idle_time(&self) -> Option<Duration> {
        (self.cores() > 1).then(|| self.core.idle_time.get())
    }

    fn is_sparse(&self) -> Option<fn(usize) -> bool> {
        Some(generation_allocator::is_sparse)
    }

    fn collapse(&self, chunk: PlainChunk) {
        crate::memory_thread::collapse(chunk);
    }

    fn note_activity(&self) {
        crate::memory_thread::note_activity();
    }

    fn begin_turn(&self, now: Instant) -> Duration {
        self.core.turns.begin(now)
    }

    fn mesh_send(&self, to: CoreId, message: MeshMessage) -> Result<(), MeshMessage> {
        self.core.mesh.send(to, message)?;
        self.core.shared.wakers[usize::from(to)].wake();
        Ok(())
    }

    fn mesh_receive(&self, limit: usize, messages: &mut Vec<(CoreId, MeshMessage)>) -> usize {
        self.core.arrived(self.core.mesh.receive(limit, messages))
    }

    fn poll_park(&self, context: &mut Context<'_>, deadline: Option<Instant>, mut is_resumed: bool) -> Poll<()> {
        let core = &*self.core;
        if !is_resumed {
            core.note_socket(core.socket_state.get() == SocketState::Drained);
        }
        loop {
            if !std::mem::take(&mut is_resumed) {
                core.is_behind.set(core.advance());
                if core.runnable.any() {
                    // It may be the task that parks, which then finds out why.
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
            }
            let behind = core.is_behind.get();
            if core.woken.take() || core.has_work() || (!core.runnable.any() && core.wait(deadline, behind)) {
                break;
            }
            if core.runnable.any() && core.under_way.get() > 0 {
                // Tasks without end must not keep the core from its socket.
                core.note_socket(false);
                break;
            }
        }
        core.take_notice();
        Poll::Ready(())
    }

    fn woke_for_datagrams(&self) -> bool {
        self.core.woke_for_datagrams.take()
    }

    fn forbid_spinning(&self) {
        self.core.spin.replace(None);
    }

    fn wake(&self) {
        // Only tasks of this core call this, and none of them runs while the thread is blocked.
        self.core.woken.set(true);
    }

    fn stopping(&self) -> bool {
        let stopping = self.core.shared.stopping.load(Ordering::Acquire);
        if stopping && !self.core.stop_seen.replace(true) {
            // The caller may be another task than the one that is parked.
            self.core.woken.set(true);
        }
        stopping
    }
}

impl Core {
    fn arrived(&self, count: usize) -> usize {
        self.arrivals.set(self.arrivals.get() + count);
        count
    }

    /// Wakes the tasks that what they wait for has come to. `true`: the kernel is to be offered operations again soon.
    fn advance(&self) -> bool {
        if let Some(first) = self.timers.first() {
            let now = Instant::now();
            if first <= now {
                self.timers.fire(now);
            }
        }
        self.files.advance()
    }

    /// Whether there is anything to do that needs no look at the socket.
    fn has_work(&self) -> bool {
        self.mesh.has_ready()
            || self.socket.has_ready()
            || self.tcp.as_ref().is_some_and(Sockets::has_work)
            || self.shared.notified[usize::from(self.id)].load(Ordering::Relaxed)
            || (!self.stop_seen.get() && self.shared.stopping.load(Ordering::Acquire))
    }

    /// What was to be seen is seen by the turn that follows.
    fn take_notice(&self) {
        let notified = &self.shared.notified[usize::from(self.id)];
        if notified.load(Ordering::Relaxed) {
            notified.swap(false, Ordering::AcqRel);
            self.woke_for_datagrams.set(false);
        }
    }

    /// Records whether the socket was just seen empty.
    fn note_socket(&self, is_empty: bool) {
        let state = if is_empty {
            SocketState::Empty
        } else {
            SocketState::Unknown
        };
        self.socket_state.set(state);
    }

    /// Spins or sleeps once. Returns whether something has arrived or `deadline` has come, and not just a timer or a file's completion.
    fn wait(&self, deadline: Option<Instant>, behind: bool) -> bool {
        let now = Instant::now();
        self.turns.wait(now);
        if deadline.is_some_and(|deadline| deadline <= now) {
            return true;
        }
        let mut spin = self.spin.borrow_mut();
        let mut spin = spin.as_mut().filter(|_| self.under_way.get() == 0);
        let has_arrived = if spin.as_mut().is_some_and(|spin| self.spin(spin, now, deadline)) {
            self.note_socket(false);
            true
        } else {
            self.collector.idle(now);
            let waker = &self.shared.wakers[usize::from(self.id)];
            waker.before_sleep();
            if self.has_work() {
                waker.after_sleep(false);
                return true;
            }
            let offer = behind.then(|| now + OFFER_AGAIN);
            let until = [self.timers.first(), offer].into_iter().flatten().chain(deadline).min();
            let ready = self.sleep(until.map(|until| until.saturating_duration_since(now)));
            waker.after_sleep(ready.waker);
            self.note_socket(!ready.socket);
            self.woke_for_datagrams.set(ready.socket && !ready.waker && !ready.tcp);
            ready.socket || ready.waker || ready.tcp
        };
        if self.shared.wakers.len() > 1 {
            self.idle_time.update(|idle| idle + now.elapsed());
        }
        if let Some(spin) = spin.filter(|_| has_arrived) {
            spin.record(now.elapsed(), self.arrivals.take());
        }
        has_arrived
    }

    /// Spins for a while if that pays; whether something arrived.
    fn spin(&self, spin: &mut Spin, start: Instant, deadline: Option<Instant>) -> bool {
        let mut end = start + spin.budget(start);
        if let Some(deadline) = deadline {
            end = end.min(deadline);
        }
        let mut before = start;
        while before < end {
            self.tcp.iter().for_each(Sockets::refresh);
            if self.socket.fill_ready() || self.has_work() {
                return true;
            }
            std::hint::spin_loop();
            let after = Instant::now();
            if !spin.step(before, after) {
                break;
            }
            before = after;
        }
        false
    }

    /// Blocks the thread until an operation on a file completes or the first timer is due.
    fn sleep_without_socket(&self, behind: bool) {
        let now = Instant::now();
        let offer = behind.then(|| now + OFFER_AGAIN);
        let until = self.timers.first().into_iter().chain(offer).min();
        let timeout = until.map(|until| timespec(until.saturating_duration_since(now)));
        // An error (a signal came) is an early return.
        let _ = poll(&mut [self.files.poll_fd()], timeout.as_ref());
    }

    /// Blocks the thread until the socket is readable (or writable, if that is waited for), the core is woken, an operation on a file
    /// completes, a TCP event arrives or the timeout elapses.
    fn sleep(&self, timeout: Option<Duration>) -> Ready {
        let waker = &self.shared.wakers[usize::from(self.id)];
        let mut interest = PollFlags::IN;
        if self.socket.send_blocked() {
            interest |= PollFlags::OUT;
        }
        let timeout = timeout.map(timespec);
        let tcp = self.tcp.as_ref().map(Sockets::descriptor);
        let mut descriptors = [
            PollFd::from_borrowed_fd(self.socket.descriptor(), interest),
            PollFd::from_borrowed_fd(waker.descriptor(), PollFlags::IN),
            self.files.poll_fd(),
            // Without a listener this one is left out below.
            PollFd::from_borrowed_fd(tcp.unwrap_or_else(|| waker.descriptor()), PollFlags::IN),
        ];
        // An error (a signal came) is an early return. The kernel has found no descriptor ready then.
        let _ = poll(&mut descriptors[..3 + usize::from(tcp.is_some())], timeout.as_ref());
        let ready = |index: usize| !descriptors[index].revents().is_empty();
        Ready {
            socket: ready(0),
            waker: ready(1),
            tcp: ready(3),
        }
    }
}

/// The descriptors that ended a sleep.
struct Ready {
    socket: bool,
    waker: bool,
    tcp: bool,
}

fn timespec(duration: Duration) -> Timespec {
    Timespec {
        tv_sec: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: i64::from(duration.subsec_nanos()),
    }
}
