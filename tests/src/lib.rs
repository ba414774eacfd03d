//! What the tests of the whole share. `tests/fences.rs` beside this library applies it to the workspace, and the module
//! `corpora` replays the fuzz corpora.
//!
//! [`fences`] checks the dependency graph, [`imports`] the layers inside a crate, [`source`] the text of the pure crates, [`layout`] the tree and
//! the commands that the manual promises, [`docs`] its links. Each is a function from plain values to a list of violations, so that its own unit
//! tests can plant a violation and see it found. [`network`], [`clock`] and [`disk`] are for the programs that test real nodes.

pub mod clock;
#[cfg(test)]
mod corpora;
pub mod disk;
pub mod docs;
pub mod fences;
pub mod imports;
pub mod layout;
pub mod network;
pub mod source;

// The fuzz targets import their entry macro from this name.
#[cfg(test)]
extern crate self as libfuzzer_sys;

use std::path::{Path, PathBuf};

// The Rust examples of these pages are compiled as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
pub struct Readme;

#[cfg(doctest)]
#[doc = include_str!("../../docs/tutorial.md")]
pub struct Tutorial;

#[cfg(doctest)]
#[doc = include_str!("../../docs/client.md")]
pub struct ClientGuide;

#[cfg(doctest)]
#[doc = include_str!("../../docs/cache.md")]
pub struct CacheGuide;

#[cfg(doctest)]
#[doc = include_str!("../../docs/commands.md")]
pub struct CommandGuide;

#[cfg(doctest)]
#[doc = include_str!("../../docs/queue.md")]
pub struct QueueGuide;

#[cfg(doctest)]
#[doc = include_str!("../../docs/registrations.md")]
pub struct RegistrationGuide;

#[cfg(doctest)]
#[doc = include_str!("../../docs/atomic.md")]
pub struct AtomicGuide;

#[cfg(doctest)]
#[doc = include_str!("../../docs/etcd.md")]
pub struct EtcdGuide;

/// The root of the workspace.
pub fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}
