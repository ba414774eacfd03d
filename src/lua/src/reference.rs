//! Handles of values in Lua's registry.

use std::ffi::c_int;

/// A value that is kept for the life of its machine, out of the reach of scripts.
#[derive(Debug, Clone, Copy)]
pub struct Reference(pub(crate) c_int);
