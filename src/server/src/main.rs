//! The `generation` binary: the allocator, and the command line of `generation_server`.

use std::process::ExitCode;

use generation_allocator::Allocator;

#[global_allocator]
static GLOBAL: Allocator = Allocator;

fn main() -> ExitCode {
    generation_server::cli::main()
}
