//! Lua 5.1 for untrusted scripts, with the libraries that Redis adds to it. `docs/design/lua.md` gives the reasons.
//!
//! A [`Machine`] runs a Lua state on a native stack of its own. All work in it charges a meter, in C through `include/metered.h`, and any
//! charge may pause the script or stop it. The embedder's code runs inside, as tasks and functions that work on a [`Stack`].
//!
//! Imports run one way: `machine`, `library`, `buffer`, `stack`, `context`, and then the heap, the meter and the libraries' state.
//!
//! Nothing here knows Redis commands or replies, or reads a clock of its own.

#![deny(unsafe_code)]

#[cfg(panic = "abort")]
compile_error!("Lua errors and cancellation unwind the stack: build with panic = \"unwind\"");

mod buffer;
#[expect(unsafe_code, reason = "is called by C")]
mod context;
#[expect(unsafe_code, reason = "declares the C functions")]
mod ffi;
#[expect(unsafe_code, reason = "owns Lua's memory")]
mod heap;
mod library;
mod library_state;
#[expect(unsafe_code, reason = "makes and enters the Lua state")]
mod machine;
mod meter;
mod reference;
#[expect(unsafe_code, reason = "calls C")]
mod stack;

pub use buffer::Buffer;
pub use context::Event;
pub use heap::MEMORY_BYTES;
pub use machine::Machine;
pub use meter::{Clock, MAX_STEPS, MAX_TIME, SLICE_STEPS};
pub use reference::Reference;
pub use stack::{Function, Index, Stack, Type};
