//! The routes of commands and blocks.

pub(super) mod legacy;
