//! Proof that a test can fail. With the feature `mutants` it runs again with a planted bug; without, these functions run nothing more.

pub use generation_engine::mutants::{Mutant, fails_with};

/// Runs a script, which must pass, and must fail with the bug.
pub fn guards_against(bug: Mutant, script: impl Fn()) {
    script();
    fails_with(bug, script);
}
