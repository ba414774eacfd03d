//! What it takes to run whole clusters of real processes: their files, their command line, their limits, and what the
//! nodes say of themselves.

#![forbid(unsafe_code)]

pub mod client;
pub mod files;
pub mod limits;
pub mod observe;
pub mod program;

/// Why a cluster does not run as it should.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A file, a port, a thread.
    #[error("{what}: {error}")]
    System {
        /// What was tried.
        what: String,
        /// What the system said.
        error: std::io::Error,
    },
    /// The program that is tested does not do what it should.
    #[error("{0}")]
    Program(String),
    /// A client was not served.
    #[error("{0}")]
    Client(String),
    /// A client did not get in.
    #[error(transparent)]
    Connect(#[from] generation_client::ConnectError),
}

impl LoadError {
    /// What the system said when this was tried.
    pub fn system(what: &str) -> impl FnOnce(std::io::Error) -> Self + use<> {
        let what = what.to_owned();
        |error| Self::System { what, error }
    }
}
