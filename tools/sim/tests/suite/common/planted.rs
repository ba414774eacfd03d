//! Proof that a test can fail. With the feature `mutants` it runs again with a planted bug; without, these functions run nothing more.

pub use generation_mutants::mutants::Mutant;

/// Runs a script, which must pass, and must fail with the bug.
pub fn guards_against(bug: Mutant, script: impl Fn()) {
    script();
    fails_with(bug, script);
}

/// Requires a script to panic with the bug planted, and prints the line that `tests/simulation/mutants` counts.
#[cfg(feature = "mutants")]
pub fn fails_with(bug: Mutant, script: impl Fn()) {
    generation_mutants::mutants::fails_with(bug, script);
    println!("\ncaught by a script: {bug:?}");
}

#[cfg(not(feature = "mutants"))]
pub fn fails_with(_: Mutant, _: impl Fn()) {}
