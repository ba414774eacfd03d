//! `generation-cluster-load`: a cluster of real processes, a load, a script of events, and what service there was meanwhile.
//!
//! ```text
//! scenario, scale, attach ─┬─▶ cluster, events ─▶ nodes ─┬─▶ hosts ─┬─▶ machine (in this process)
//!           │              ├─▶ generators ───────────────┘          └─▶ ssh ─▶ worker ─▶ machine
//!           ▼              └─▶ probe, aside, observe: clients in this process
//! report: text, JSON, page
//! ```
//!
//! [`sizing`] stands apart: it replays a trace on the engine, in this process.
//!
//! The process that the user starts is the coordinator. A worker is a copy of it on a remote host, which lasts as long as its connection.

#![forbid(unsafe_code)]

mod aside;
mod attach;
mod autoscaling;
mod cleanup;
mod cluster;
mod events;
mod fill;
mod generators;
mod growth;
mod hosts;
mod hot;
mod keyspace;
mod machine;
mod nodes;
mod probe;
mod progress;
mod report;
mod requirement;
mod scale;
mod scenario;
mod script;
mod shortage;
mod sizing;
mod threads;
mod timeline;
mod verdict;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Parser;
use generation_bench::peers::generation_program;
use generation_bench::{console, errln, out, outln, system};
use generation_client::ClientConfig;
use generation_cluster_load::LoadError;
use generation_cluster_load::program::Program;

use cleanup::Cleanup;
use hosts::Hosts;
use hosts::file::{HostsError, HostsFile};
use progress::Progress;
use script::{Script, ScriptError};
use sizing::SizeArgs;
use verdict::{Judged, Outcome, Verdict};

#[global_allocator]
static ALLOCATOR: generation_allocator::Allocator = generation_allocator::Allocator;

/// Runs a cluster under load, injects failures and membership changes, and reports availability.
#[derive(Debug, Parser)]
#[command(
    name = "generation-cluster-load",
    version,
    max_term_width = 100,
    args_conflicts_with_subcommands = true,
    after_help = "Examples:\n  \
        generation-cluster-load --print-script > storm.toml    # a documented script to start from\n  \
        generation-cluster-load --script storm.toml --html storm.html\n  \
        generation-cluster-load --script storm.toml --hosts hosts.toml --data logs\n  \
        generation-cluster-load --attach client.toml           # load on a cluster that exists\n  \
        generation-cluster-load size web.csv.zst --hits 90% --html size.html\n\n\
        Exit codes: 0 passed, 1 a threshold was not met, an acknowledged write or a host was lost, an event failed, a shard \
        accepted no write or did not recover, or a scaling step found no rate, 2 usage, 5 the cluster failed to run."
)]
struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Script of the run (TOML) [default: five nodes under load, no events].
    #[arg(long, value_name = "FILE")]
    script: Option<PathBuf>,
    /// Print the documented default script and exit.
    #[arg(long)]
    print_script: bool,
    /// Run the nodes and the generators on the hosts in this file (TOML) [default: on this machine].
    #[arg(long, value_name = "FILE")]
    hosts: Option<PathBuf>,
    /// Print a documented file of hosts and exit.
    #[arg(long)]
    print_hosts: bool,
    /// Load the running cluster of this client configuration, under a key prefix that is deleted afterwards.
    #[arg(long, value_name = "FILE", conflicts_with = "generation_bin")]
    attach: Option<PathBuf>,
    /// Database of the attached cluster.
    #[arg(long, value_name = "N", default_value_t = 0, requires = "attach", value_parser = clap::value_parser!(u8).range(..16))]
    database: u8,
    /// Serve a coordinator on standard input and output, until it has been silent for so long.
    #[arg(long, value_name = "SECONDS", hide = true)]
    worker: Option<u64>,
    /// Check the script and the file of hosts, and exit.
    #[arg(long)]
    check: bool,
    /// Path of the generation binary [default: next to this one].
    #[arg(long, value_name = "FILE")]
    generation_bin: Option<PathBuf>,
    /// Directory for the nodes' files and logs, kept afterwards; it must be new or empty [default: a temporary one].
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Write the report as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Write the report as an HTML page.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Find how much memory a cache needs for a trace, with the server's engine and without a server.
    Size(SizeArgs),
}

/// Why there is no report.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// The script.
    #[error(transparent)]
    Script(#[from] ScriptError),
    /// The file of hosts.
    #[error(transparent)]
    Hosts(#[from] HostsError),
    /// Options and files that do not go together.
    #[error("{0}")]
    Usage(String),
    /// The cluster.
    #[error(transparent)]
    Cluster(#[from] LoadError),
    /// The load.
    #[error(transparent)]
    Bench(#[from] generation_bench::BenchError),
    /// The page.
    #[error("cannot render the HTML report: {0}")]
    Page(String),
}

fn main() -> ExitCode {
    let args = Args::parse();
    match perform(&args) {
        Ok(passed) => console::exit_code(ExitCode::from(u8::from(!passed))),
        Err(error) => {
            errln!("error: {error}");
            ExitCode::from(match error {
                Failure::Script(_)
                | Failure::Hosts(_)
                | Failure::Usage(_)
                | Failure::Cluster(LoadError::System { .. }) => 2,
                _ => 5,
            })
        }
    }
}

/// Does what the command line asks for; whether the outcome is good.
fn perform(args: &Args) -> Result<bool, Failure> {
    if let Some(Command::Size(args)) = &args.command {
        let sizing = Progress::during(|progress| sizing::run(args, progress));
        let sizing = sizing.map_err(|error| Failure::Usage(error.to_string()))?;
        out!("{}", sizing.text());
        save(args.json.as_deref(), || json(&sizing))?;
        save(args.html.as_deref(), || sizing.html())?;
        return Ok(true);
    }
    if args.print_script {
        out!("{}", script::DEFAULT);
        return Ok(true);
    }
    if args.print_hosts {
        out!("{}", hosts::file::EXAMPLE);
        return Ok(true);
    }
    system::allow_more_files();
    if let Some(timeout_s) = args.worker {
        hosts::worker::serve(Duration::from_secs(timeout_s), &catch_signals()?)
            .map_err(LoadError::system("cannot start the worker"))?;
        return Ok(true);
    }
    let (script, file) = read_files(args)?;
    if args.check {
        match &script.scale {
            Some(scale) => outln!("valid: {} steps", scale.steps().count()),
            None => outln!("valid: {} events in {:?}", script.events.len(), script.duration),
        }
        return Ok(true);
    }
    let stop = catch_signals()?;
    let path = if args.attach.is_some() {
        PathBuf::new()
    } else {
        absolute(&generation_program(args.generation_bin.as_deref()).map_err(generation_bench::BenchError::from)?)?
    };
    let (directory, _removal) = directory(args.data.as_deref())?;
    Progress::during(|progress| {
        progress.stage("preparing the hosts");
        let hosts = Hosts::open(&file, &directory, &path)?;
        let passed = measure(args, script, &hosts, &Program { path, directory }, progress, &stop);
        for failure in hosts.failures() {
            errln!("error: {failure}");
        }
        passed
    })
}

/// Reads the script and the hosts, and checks them against the options.
fn read_files(args: &Args) -> Result<(Script, HostsFile), Failure> {
    let mut file = args
        .hosts
        .as_deref()
        .map(HostsFile::load)
        .transpose()?
        .unwrap_or_default();
    let script = args.script.as_deref().map(|path| Script::load(path, file.nodes.len()));
    let script = script.transpose()?.unwrap_or_default();
    let refuse = |message: &str| Err(Failure::Usage(message.to_owned()));
    if let Some(config) = &args.attach {
        if !script.events.is_empty() || script.scale.is_some() {
            return refuse("--attach injects nothing and starts no nodes: remove the script's events and [scale]");
        }
        if args.hosts.is_some() && file.generators.is_empty() {
            return refuse("--attach uses only the generators of --hosts: add a [[generator]]");
        }
        ClientConfig::load(config).map_err(|error| Failure::Usage(error.to_string()))?;
        file.nodes.clear();
    } else if args.hosts.is_some() && file.nodes.is_empty() {
        return refuse("--hosts names no [[node]]: add one, or pass --attach");
    }
    Ok((script, file))
}

fn catch_signals() -> Result<Arc<AtomicBool>, LoadError> {
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
        // The first signal ends the load and reports what there is; the second ends the program, and the nodes with it.
        signal_hook::flag::register_conditional_shutdown(signal, 130, Arc::clone(&stop))
            .and_then(|_| signal_hook::flag::register(signal, Arc::clone(&stop)))
            .map_err(LoadError::system("cannot install signal handlers"))?;
    }
    Ok(stop)
}

fn absolute(path: &Path) -> Result<PathBuf, LoadError> {
    path.canonicalize()
        .map_err(LoadError::system(&path.display().to_string()))
}

/// Creates the directory of the run. A temporary one comes with its removal.
fn directory(given: Option<&Path>) -> Result<(PathBuf, Option<Cleanup>), LoadError> {
    if let Some(directory) = given {
        std::fs::create_dir_all(directory).map_err(LoadError::system(&directory.display().to_string()))?;
        return Ok((absolute(directory)?, None));
    }
    let temporary = tempfile::tempdir().map_err(LoadError::system("cannot create a temporary directory"))?;
    let directory = absolute(&temporary.keep())?;
    let removal = Cleanup::new(["rm".as_ref(), "-rf".as_ref(), directory.as_os_str()])?;
    Ok((directory, Some(removal)))
}

/// Makes the run and writes its reports; whether it passed.
fn measure(
    args: &Args,
    script: Script,
    hosts: &Hosts,
    program: &Program,
    progress: &Progress,
    stop: &AtomicBool,
) -> Result<bool, Failure> {
    if let Some(config) = &args.attach {
        // Its paths are relative to its own place, also if it is a symbolic link.
        let config = std::path::absolute(config).map_err(LoadError::system("--attach"))?;
        let report = attach::run(script, hosts, config, args.database, progress, stop)?;
        return publish(args, &report, Vec::new(), stop);
    }
    if let Some(scale) = &script.scale {
        let (report, warnings) = shortage::watch(&script, hosts, || {
            scale::run(&script, scale, hosts, program, progress, stop)
        });
        return publish(args, &report?, warnings, stop);
    }
    let linked = script.events.iter().filter_map(|event| event.action.link()).flatten();
    hosts.check_loss(linked).map_err(|error| {
        Failure::Usage(format!(
            "`cut_link` and `lossy_link` need nft with root privileges (see `nft` in --print-hosts): {error}"
        ))
    })?;
    let (report, warnings) = shortage::watch(&script, hosts, || {
        scenario::run(&script, hosts, program, progress, stop)
    });
    publish(args, &report?, warnings, stop)
}

fn publish(args: &Args, report: &impl Outcome, warnings: Vec<String>, stop: &AtomicBool) -> Result<bool, Failure> {
    let verdict = &Verdict::of(report, stop.load(Ordering::Relaxed), warnings);
    out!("{verdict}\n{}", report.text());
    save(args.json.as_deref(), || json(&Judged { verdict, report }))?;
    save(args.html.as_deref(), || report.html(verdict))?;
    Ok(verdict.passed)
}

fn json(report: &impl serde::Serialize) -> Result<String, String> {
    serde_json::to_string_pretty(report).map_err(|error| error.to_string())
}

/// Writes a report, if it was asked for.
fn save(path: Option<&Path>, render: impl FnOnce() -> Result<String, String>) -> Result<(), Failure> {
    if let Some(path) = path {
        let text = render().map_err(Failure::Page)?;
        std::fs::write(path, text).map_err(LoadError::system(&path.display().to_string()))?;
    }
    Ok(())
}
