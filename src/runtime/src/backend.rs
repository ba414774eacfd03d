//! Which interface of the kernel a node's cores use for files and TCP. All cores of a node use the same.

use std::fmt;

use generation_host::config::IoBackend;
use generation_host::preflight::{self, PreflightError};

/// How a core runs its tasks and reaches its files and TCP sockets. Its loop and its UDP socket are the same with both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backend {
    /// glommio's executor, one io_uring for files and one for TCP.
    IoUring,
    /// A plain run queue, threads for files, and epoll for TCP.
    Epoll,
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::IoUring => "io_uring",
            Self::Epoll => "epoll",
        })
    }
}

/// The backend that follows from the setting `io_backend` on this machine.
#[derive(Debug, Clone)]
pub struct Choice {
    /// The backend to use.
    pub backend: Backend,
    /// Why io_uring is not used although the setting allows it.
    pub obstacle: Option<String>,
}

impl Choice {
    /// Probes io_uring, unless the setting rules it out: a seccomp filter may kill the process that tries.
    pub fn of(setting: IoBackend) -> Result<Self, PreflightError> {
        let unhindered = |backend| Self {
            backend,
            obstacle: None,
        };
        if setting == IoBackend::Epoll {
            return Ok(unhindered(Backend::Epoll));
        }
        match preflight::io_uring() {
            Ok(()) => Ok(unhindered(Backend::IoUring)),
            Err(error) if setting == IoBackend::Auto => Ok(Self::fallback(&error)),
            Err(error) => Err(error),
        }
    }

    /// epoll, because of `obstacle`.
    pub(crate) fn fallback(obstacle: &dyn fmt::Display) -> Self {
        Self {
            backend: Backend::Epoll,
            obstacle: Some(obstacle.to_string()),
        }
    }
}

impl fmt::Display for Choice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.obstacle {
            Some(obstacle) => write!(f, "{}, because {obstacle}", self.backend),
            None => self.backend.fmt(f),
        }
    }
}
