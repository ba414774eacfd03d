//! The list of planted bugs. It depends on nothing, so that any crate can plant one.

#![forbid(unsafe_code)]

pub mod mutants;

pub use self::mutants::{Mutant, active};
