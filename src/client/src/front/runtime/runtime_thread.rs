//! A thread with a tokio runtime of its own, for work that must go on whatever the program's threads do.

use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::core::error::ConnectError;

/// How long the thread goes on after its owner is gone, so that nodes learn that its connections are closed.
const LINGER: Duration = Duration::from_millis(50);

/// See the module. The thread ends when this is dropped.
#[derive(Debug)]
pub(crate) struct RuntimeThread {
    pub(crate) handle: Handle,
    _stop: oneshot::Sender<()>,
}

impl RuntimeThread {
    pub(crate) fn start(name: &str) -> Result<Self, ConnectError> {
        let failed =
            |error: std::io::Error| ConnectError::Config(format!("the client's thread cannot be started: {error}"));
        let (stop, stopped) = oneshot::channel::<()>();
        let (started, runtime) = std::sync::mpsc::channel();
        // The thread builds the runtime, because the caller may be async code, which must not drop one after a failure.
        let run = move || match Builder::new_current_thread().enable_all().build() {
            Err(error) => drop(started.send(Err(error))),
            Ok(runtime) => {
                drop(started.send(Ok(runtime.handle().clone())));
                runtime.block_on(async {
                    // An error, since nobody sends: the other side is gone.
                    let _ = stopped.await;
                    sleep(LINGER).await;
                });
                runtime.shutdown_background();
            }
        };
        thread::Builder::new()
            .name(name.to_owned())
            .spawn(run)
            .map_err(failed)?;
        let handle = runtime
            .recv()
            .map_err(std::io::Error::other)
            .map_err(failed)?
            .map_err(failed)?;
        Ok(Self { handle, _stop: stop })
    }
}
