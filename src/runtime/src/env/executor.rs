//! What polls the tasks of a core: glommio's executor, or a plain [`queue`] where that cannot be made.
//!
//! Neither ever sleeps: the core's own task is always runnable, or blocks the thread where it knows that it may.
//!
//! # A defect of glommio, avoided here
//! Its `run_task_queues` reports "nothing ran" when the preemption timer fires before the first queue has run, and the executor
//! then sleeps, although a task is runnable, until anything else completes. So that timer never fires.

mod queue;

use std::future::Future;
use std::io;
use std::time::Duration;

use glommio::{LocalExecutor, LocalExecutorBuilder, Placement, TaskQueueHandle};
use rustix::thread::{CpuSet, sched_setaffinity};

use crate::backend::Backend;

/// Memory that glommio registers with io_uring per executor, in bytes. It counts against `RLIMIT_MEMLOCK` and nothing here uses it, so
/// this is the least that glommio takes.
const IO_MEMORY_BYTES: usize = 64 << 10;

/// glommio's preemption timer: never, in effect.
const PREEMPT: Duration = Duration::from_hours(24);

/// The executor of one thread.
#[derive(Debug)]
pub struct Executor {
    /// `None`: the plain queue.
    glommio: Option<LocalExecutor>,
}

impl Executor {
    /// Makes an executor for the calling thread, and pins the thread to `cpu` if there is one.
    pub fn new(backend: Backend, cpu: Option<usize>) -> io::Result<Self> {
        match backend {
            Backend::IoUring => {
                let builder = LocalExecutorBuilder::new(cpu.map_or(Placement::Unbound, Placement::Fixed));
                let made = builder.io_memory(IO_MEMORY_BYTES).preempt_timer(PREEMPT).make();
                let glommio = Some(made.map_err(|error| io::Error::other(error.to_string()))?);
                Ok(Self { glommio })
            }
            Backend::Epoll => {
                if let Some(cpu) = cpu {
                    let mut cpus = CpuSet::new();
                    cpus.set(cpu);
                    sched_setaffinity(None, &cpus)?;
                }
                Ok(Self { glommio: None })
            }
        }
    }

    /// Runs a future to its end, and the tasks that are spawned meanwhile. It may wait only within [`super::CoreEnv::drive`].
    pub fn run<T>(self, future: impl Future<Output = T>) -> T {
        match self.glommio {
            Some(executor) => executor.run(future),
            None => queue::run(future),
        }
    }
}

/// Gives a task to the executor that runs on this thread. It is not polled within this call.
pub(super) fn spawn(backend: Backend, task: impl Future<Output = ()> + 'static) {
    match backend {
        Backend::IoUring => {
            // Into a queue by name: otherwise glommio would poll it at once.
            let spawned = glommio::spawn_local_into(task, TaskQueueHandle::default());
            spawned.expect("invariant: an executor has its default queue").detach();
        }
        Backend::Epoll => queue::spawn(Box::pin(task)),
    }
}
