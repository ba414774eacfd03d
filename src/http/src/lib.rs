//! The HTTP front end of a Generation node. It runs on tokio threads, never on a core.

#![forbid(unsafe_code)]
