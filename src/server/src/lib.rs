//! The library of the `generation` binary. It joins the command line to the runtime, which do not depend on each other.

pub mod cli;
