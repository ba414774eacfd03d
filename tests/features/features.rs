//! Gives a part of the workspace the features of the whole.
//!
//! Cargo unifies the features of dependencies over the packages that a command selects, so `cargo test -p A` compiles many of them again
//! after `cargo test --workspace`. This package depends on everything that the workspace and its tests use, and has no test. Selected
//! beside another one, as `tests/cargo/test -p` does, it fixes the features and is not built.
