//! The QUIC driver against itself, on a simulated clock.

#![allow(clippy::disallowed_methods, reason = "a test's clock has to begin somewhere")]

mod acknowledgements;
mod admission;
mod common;
mod driver;
