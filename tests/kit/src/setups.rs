//! The set-up that `tests/end-to-end/setups` has chosen for all clusters of this process, if it has.
//!
//! That script has the table, and passes a row in two variables. `TEST_SETUP_OPTIONS` are options of `generation dev`, which replace a
//! test's own `--nodes`, `--durability` and `--evict`. `TEST_SETUP_COMMANDS` are commands that follow the start, with `;` between them.

use std::path::Path;

use crate::program::generation;

fn chosen() -> Option<String> {
    std::env::var("TEST_SETUP_OPTIONS").ok()
}

/// Whether it is a cache, which refuses locks and idempotency keys.
pub fn is_cache() -> bool {
    chosen().is_some_and(|options| options.contains("--as-cache"))
}

/// The options of `generation dev` for a test that asks for these.
pub fn options(own: &[&str]) -> Vec<String> {
    let mut options: Vec<String> = own.iter().map(ToString::to_string).collect();
    if let Some(chosen) = chosen() {
        while let Some(place) = options
            .iter()
            .position(|name| name == "--nodes" || name == "--durability")
        {
            options.drain(place..place + 2);
        }
        options.retain(|name| name != "--evict");
        options.extend(chosen.split_whitespace().map(String::from));
    }
    options
}

/// Runs its commands on the new cluster with this `client.toml`.
pub fn prepare(config: &Path) {
    let commands = std::env::var("TEST_SETUP_COMMANDS").unwrap_or_default();
    for line in commands.split_terminator(';') {
        let mut command = generation(config.parent().unwrap());
        command.env("GENERATION_CONFIG", config).args(line.split_whitespace());
        let output = command.output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    }
}
