//! The command line `generation`: which subcommands there are, and how each ends.
//!
//! A subcommand is a module with `Args` (clap) and `run(args, globals) -> Result<Exit, Failure>`. It prints results on standard
//! output and nothing else there; failures go to standard error, once, here.
//!
//! This crate does not link the runtime of a node, so the binary passes in the function that runs `generation serve`.

pub mod access;
pub mod backup;
pub mod certs;
pub mod client_config;
pub mod cluster;
pub mod completions;
pub mod connection;
pub mod connection_string;
pub mod database;
pub mod dev;
pub mod diagnostics;
mod eviction;
pub mod exit;
mod first_process;
pub mod kv;
mod libraries;
pub mod lock;
pub mod man;
pub mod repair;
mod secrets;
pub mod serve;
pub mod setup;
mod shell;
pub mod snapshot;
pub mod stats;
pub mod status;

use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

pub use exit::{Exit, Failure, State};

/// A sharded, replicated in-memory key-value store and cache: server, admin tools and data client.
#[derive(Debug, Parser)]
#[command(name = "generation", version, propagate_version = true, max_term_width = 100)]
#[command(
    after_help = "Exit codes: 0 ok, 1 rejected, 2 usage or configuration, 3 not found, 4 condition failed,\n\
    5 unavailable (nothing was changed), 6 in doubt (a change may have happened), 7 corruption."
)]
pub struct Cli {
    /// Options of all subcommands.
    #[command(flatten)]
    pub globals: Globals,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// Options every subcommand takes, before or after its name.
#[derive(Debug, Clone, clap::Args)]
pub struct Globals {
    /// Print results and errors as JSON, one object per line.
    #[arg(long, global = true)]
    pub json: bool,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start a local development node or cluster, with throwaway certificates.
    Dev(dev::Args),
    /// Write the certificates, configuration and systemd unit of every node of a cluster.
    Setup(setup::Args),
    /// Run a node from a configuration file.
    Serve(serve::Args),
    /// Create a certificate authority and sign certificates for nodes, clients and administrators.
    Certs(certs::Args),
    /// Manage who may do what: roles, tokens and revocations.
    Access(access::Args),
    /// Bootstrap a cluster, add and remove nodes, and change its configuration.
    Cluster(cluster::Args),
    /// Show the numbered databases, and set their placement, policy, quota and reads.
    Database(database::Args),
    /// Show the status of the cluster, its nodes and its shards.
    Status(status::Args),
    /// Show each node's counters.
    Stats(stats::Args),
    /// Show slow requests, and the hottest and largest keys.
    Diagnostics(diagnostics::Args),
    /// Take, list and verify snapshots.
    Snapshot(snapshot::Args),
    /// Create, list, verify, restore and prune backups.
    Backup(backup::Args),
    /// Discard corrupt data and resync it from peers.
    Repair(repair::Args),
    /// Read and write entries.
    Kv(kv::Args),
    /// Run a command while holding a lock.
    Lock(lock::Args),
    /// Print a client's configuration, with its private key, as one line for an environment variable.
    ConnectionString(connection_string::Args),
    /// Print a completion script for a shell.
    Completions(completions::Args),
    /// Write the manual pages of all commands.
    Man(man::Args),
}

/// Parses the arguments of the process, runs the command, reports its failure; the exit code is the command's.
///
/// `commit` is what `--version` shows, and `serve` runs `generation serve`.
pub fn main(commit: &str, serve: fn(&serve::Args, &Globals) -> Result<Exit, Failure>) -> ExitCode {
    let version = format!(
        "{} (commit {commit}, format {})",
        env!("CARGO_PKG_VERSION"),
        generation_proto::format::NEWEST
    );
    let mut command = Cli::command().version(&*version.leak());
    let matches = command.try_get_matches_from_mut(std::env::args_os());
    let parsed = matches
        .and_then(|mut matches| Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command)));
    let cli = match parsed {
        Ok(cli) => cli,
        Err(error) => {
            let text = error.to_string();
            let json = std::env::args_os().any(|argument| argument == "--json");
            if error.use_stderr() && (json || secrets::hide_given(&text) != text) {
                Failure::usage(text.trim_start_matches("error: ").trim_end()).report(json);
                return Exit::Usage.into();
            }
            // `--help` and `--version` come this way too and are no failures. The pipe may be closed; nobody is left to tell.
            let _ = error.print();
            return if error.use_stderr() {
                Exit::Usage.into()
            } else {
                Exit::Ok.into()
            };
        }
    };
    first_process::end_on_signals(&cli.command);
    let globals = cli.globals;
    let result = match cli.command {
        Command::Dev(args) => dev::run(&args, &globals),
        Command::Setup(args) => setup::run(&args, &globals),
        Command::Serve(args) => serve(&args, &globals),
        Command::Certs(args) => certs::run(&args, &globals),
        Command::Access(args) => access::run(&args, &globals),
        Command::Cluster(args) => cluster::run(&args, &globals),
        Command::Database(args) => database::run(&args, &globals),
        Command::Status(args) => status::run(&args, &globals),
        Command::Stats(args) => stats::run(&args, &globals),
        Command::Diagnostics(args) => diagnostics::run(&args, &globals),
        Command::Snapshot(args) => snapshot::run(&args, &globals),
        Command::Backup(args) => backup::run(&args, &globals),
        Command::Repair(args) => repair::run(&args, &globals),
        Command::Kv(args) => kv::run(&args, &globals),
        Command::Lock(args) => match lock::run(&args, &globals) {
            Ok(code) => return code,
            Err(failure) => Err(failure),
        },
        Command::ConnectionString(args) => connection_string::run(&args, &globals),
        Command::Completions(args) => completions::run(&args),
        Command::Man(args) => man::run(&args),
    };
    result
        .unwrap_or_else(|failure| {
            failure.report(globals.json);
            failure.exit
        })
        .into()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    #[test]
    fn the_command_line_is_well_formed() {
        super::Cli::command().debug_assert();
    }
}
