//! The executors of a node: one per core, pinned where that makes sense, started together and stopped together.

mod threads;

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::mpsc;
use std::thread::JoinHandle;

use generation_env::{CoreId, Env};

pub use self::threads::IdleCore;
use self::threads::panic_message;
use crate::backend::Backend;
use crate::env::{CoreEnv, CoreIo, CoreParts, MESH_CAPACITY, Shared, mesh};
use crate::net::port::Port;

/// Why the executors could not be started, or how one ended.
#[derive(Debug, thiserror::Error)]
pub enum ExecutorError {
    /// An operating system resource is missing.
    #[error("cannot start core {core}: {error}")]
    Start {
        /// The core.
        core: CoreId,
        /// What the system said.
        error: io::Error,
    },
    /// A core ended by a panic: a defect of the program. The other cores were asked to stop.
    #[error("core {core} panicked: {message}")]
    Panicked {
        /// The core.
        core: CoreId,
        /// The panic's message.
        message: String,
    },
}

/// Why the cores were not started.
#[derive(Debug, thiserror::Error)]
pub enum StartFailure<E> {
    /// An executor.
    #[error(transparent)]
    Executor(#[from] ExecutorError),
    /// A core was not opened. All that were have been stopped.
    #[error("core {core}: {error}")]
    Open {
        /// The core.
        core: CoreId,
        /// Why.
        error: E,
    },
}

/// The directory of a core, in its node's.
pub fn core_directory(directory: &Path, core: CoreId) -> PathBuf {
    directory.join(format!("core-{core}"))
}

/// The running cores of a node.
pub struct Executors<T: Send + 'static> {
    shared: Arc<Shared>,
    handles: Vec<JoinHandle<Option<T>>>,
}

/// Tells that a core has ended, however it ended.
struct Ended<E: Fn(CoreId)> {
    core: CoreId,
    shared: Arc<Shared>,
    notify: E,
}

impl<E: Fn(CoreId)> Drop for Ended<E> {
    fn drop(&mut self) {
        // A node is one whole: its cores serve one port and its shards are spread over all of them. When one ends, all do.
        self.shared.stop();
        (self.notify)(self.core);
    }
}

type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;
/// A core's environment, and what runs on it.
type Opened<T> = (CoreEnv, Boxed<T>);

/// Opens a core, and returns what runs there. Both futures are boxed: the stack frame that opening needs is over 100 KiB, and would
/// otherwise be probed page by page at every poll of the running core.
fn open_core<T, F, G, E>(
    parts: CoreParts,
    io: CoreIo,
    open: impl FnOnce(CoreEnv) -> F + 'static,
) -> Boxed<Result<Opened<T>, StartFailure<E>>>
where
    F: Future<Output = Result<G, E>> + 'static,
    G: Future<Output = T> + 'static,
{
    std::hint::black_box(Box::pin(async move {
        let core = parts.core;
        let env = CoreEnv::new(parts, io).map_err(|error| ExecutorError::Start { core, error })?;
        let opened = env.drive(open(env.clone())).await;
        let running: Boxed<T> = Box::pin(opened.map_err(|error| StartFailure::Open { core, error })?);
        Ok((env, running))
    }))
}

impl<T: Send + 'static> Executors<T> {
    /// As [`Executors::open`], with nothing to open, on new threads without TCP.
    pub fn start<F, M, N>(
        backend: Backend,
        port: Port,
        cpus: Option<&[usize]>,
        directory: &Path,
        main: M,
        ended: N,
    ) -> Result<Self, ExecutorError>
    where
        M: Fn(Env) -> F + Clone + Send + 'static,
        F: Future<Output = T> + 'static,
        N: Fn(CoreId) + Clone + Send + 'static,
    {
        let open = move |env: CoreEnv| {
            let running = main(env.handle());
            async { Ok::<_, Infallible>(running) }
        };
        let idle = IdleCore::start_all(backend, port.sockets.len() as CoreId, cpus, false)?;
        Self::open(idle, port, directory, open, ended).map_err(|failure| match failure {
            StartFailure::Executor(error) => error,
            StartFailure::Open { error, .. } => match error {},
        })
    }

    /// Gives each of the `idle` cores a socket of `port` and a directory of its own in `directory`. `open` is run on each and returns
    /// what runs there. Returns when every core has been opened and runs; if one was not, the others have been stopped. `ended` is called
    /// on a core's thread when that core has ended, however it did; the other cores have been asked to stop by then.
    ///
    /// # Panics
    /// Unless there are as many sockets as cores.
    pub fn open<F, G, M, E, N>(
        idle: Vec<IdleCore<T>>,
        port: Port,
        directory: &Path,
        open: M,
        ended: N,
    ) -> Result<Self, StartFailure<E>>
    where
        M: Fn(CoreEnv) -> F + Clone + Send + 'static,
        F: Future<Output = Result<G, E>> + 'static,
        G: Future<Output = T> + 'static,
        E: Send + 'static,
        N: Fn(CoreId) + Clone + Send + 'static,
    {
        assert_eq!(idle.len(), port.sockets.len(), "each core has one socket");
        let cores = idle.len() as CoreId;
        let start = |core, error| StartFailure::Executor(ExecutorError::Start { core, error });
        let shared = Shared::new(cores).map_err(|error| start(0, error))?;
        let (ready_sender, ready) = mpsc::channel();
        let mut executors = Self {
            shared: Arc::clone(&shared),
            handles: Vec::new(),
        };
        let ends = port.sockets.into_iter().zip(mesh(cores, MESH_CAPACITY));
        for ((core, thread), (socket, end)) in (0..cores).zip(idle).zip(ends) {
            let parts = CoreParts {
                core,
                socket,
                mesh: end,
                shared: Arc::clone(&shared),
                directory: core_directory(directory, core),
            };
            let ended = Ended {
                core,
                shared: Arc::clone(&shared),
                notify: ended.clone(),
            };
            let open = open.clone();
            let ready_sender = ready_sender.clone();
            let main = move |io| -> Boxed<Option<T>> {
                Box::pin(async move {
                    let _ended = ended;
                    // The starter waits for exactly one report of each core.
                    let (env, running) = match open_core(parts, io, open).await {
                        Ok(opened) => opened,
                        Err(failure) => {
                            let _ = ready_sender.send((core, Err(failure)));
                            return None;
                        }
                    };
                    let _ = ready_sender.send((core, Ok(())));
                    drop(ready_sender);
                    Some(env.drive(running).await)
                })
            };
            executors.handles.push(thread.run(Box::new(main)));
        }
        drop(ready_sender);
        for _ in 0..cores {
            match ready.recv() {
                Ok((_, Ok(()))) => {}
                Ok((_, Err(failure))) => return Err(executors.abandon(failure)),
                Err(mpsc::RecvError) => {
                    // A core panicked while it was opened. Its thread has the reason.
                    executors.shared.stop();
                    let (core, reason) = match executors.join() {
                        Err(ExecutorError::Panicked { core, message }) => (core, message),
                        _ => (0, "the executor ended".to_owned()),
                    };
                    return Err(start(core, io::Error::other(reason)));
                }
            }
        }
        Ok(executors)
    }

    fn abandon<E>(self, failure: E) -> E {
        self.shared.stop();
        for handle in self.handles {
            // The first error is the one to report.
            let _ = handle.join();
        }
        failure
    }

    /// A handle to stop the node from any thread.
    pub fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    /// Waits until every core has ended and returns what each returned, by core. The error is the first core's that panicked.
    pub fn join(self) -> Result<Vec<T>, ExecutorError> {
        let mut results = Vec::new();
        let mut first_error = None;
        for (core, handle) in (0..).zip(self.handles) {
            match handle.join() {
                Ok(Some(result)) => results.push(result),
                Ok(None) => {}
                Err(panic) => {
                    let message = panic_message(&*panic);
                    first_error.get_or_insert(ExecutorError::Panicked { core, message });
                }
            }
        }
        first_error.map_or(Ok(results), Err)
    }
}
