//! The threads of a node's cores before anything runs on them.
//!
//! Each thread first makes its executor and its rings or their substitutes. Only that shows whether all of them fit the limit on locked
//! memory, and if they do not, nothing has happened yet that would keep the node from starting with another backend.

use std::any::Any;
use std::io;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use generation_env::CoreId;

use super::{Boxed, ExecutorError};
use crate::backend::Backend;
use crate::env::{CoreIo, Executor};

/// Makes what runs on a core, on its thread.
type Main<T> = Box<dyn FnOnce(CoreIo) -> Boxed<Option<T>> + Send>;

/// A core's thread that waits for its work. It ends if this is dropped.
pub struct IdleCore<T> {
    main: mpsc::Sender<Main<T>>,
    thread: JoinHandle<Option<T>>,
}

impl<T: Send + 'static> IdleCore<T> {
    /// Starts a thread for each core, pinned to `cpus` by core, or where the operating system likes without them. `has_tcp`: the cores
    /// will have TCP listeners.
    pub fn start_all(
        backend: Backend,
        cores: CoreId,
        cpus: Option<&[usize]>,
        has_tcp: bool,
    ) -> Result<Vec<Self>, ExecutorError> {
        crate::memory_thread::start();
        let start = |core| {
            let cpu = cpus.map(|cpus| cpus[usize::from(core)]);
            Self::start(backend, core, cpu, has_tcp).map_err(|error| ExecutorError::Start { core, error })
        };
        (0..cores).map(start).collect()
    }

    fn start(backend: Backend, core: CoreId, cpu: Option<usize>, has_tcp: bool) -> io::Result<Self> {
        let (report, reported) = mpsc::channel();
        let (main, given) = mpsc::channel::<Main<T>>();
        let thread = thread::Builder::new().name(format!("core-{core}")).spawn(move || {
            let made = Executor::new(backend, cpu).and_then(|executor| Ok((executor, CoreIo::new(backend, has_tcp)?)));
            let (executor, io) = made.map_err(|error| report.send(Err(error))).ok()?;
            report.send(Ok(())).ok()?;
            executor.run(given.recv().ok()?(io))
        })?;
        let Ok(made) = reported.recv() else {
            let reason = thread.join().err().map(|panic| panic_message(&*panic));
            return Err(io::Error::other(reason.unwrap_or_default()));
        };
        made.map(|()| Self { main, thread })
    }

    /// Runs the future that `main` makes. The thread ends with it.
    pub(super) fn run(self, main: Main<T>) -> JoinHandle<Option<T>> {
        let given = self.main.send(main);
        assert!(given.is_ok(), "invariant: the thread waits for its work");
        self.thread
    }
}

/// The text that a thread has panicked with.
pub(super) fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("no message").to_owned()
}
