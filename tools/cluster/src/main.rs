//! `generation-cluster-load`: a cluster of processes on this machine, a load, a script of events, and what service there was meanwhile.
//!
//! ```text
//! files ─▶ nodes (processes) ◀─ events (kill, start, join, leave, restart, freeze, reconnect)
//!            ▲       ▲   ▲
//!   load ────┘ probe ┘   └ observe          report: text, JSON, page
//! ```
//!
//! It starts what it measures, so its figures are of this machine: many nodes share few processors here. What it proves anywhere is that
//! nothing acknowledged is lost.

#![forbid(unsafe_code)]

mod events;
mod fill;
mod hot;
mod nodes;
mod probe;
mod report;
mod script;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use clap::Parser;
use generation_bench::engine::{Mode, Notes, RunContext, RunSettings, run};
use generation_bench::peers::generation_program;
use generation_bench::result::RunResult;
use generation_bench::schedule::Arrival;
use generation_bench::system::{Environment, Probe as _, ProcessProbe};
use generation_bench::target::cluster::ClusterConnector;
use generation_bench::target::generation::GenerationConnector;
use generation_bench::workload::{Mix, SizeDistribution, WorkloadSpec};
use generation_bench::{console, errln, out, outln};
use generation_cluster_load::client::block_on;
use generation_cluster_load::files::{Layout, Place};
use generation_cluster_load::program::Program;
use generation_cluster_load::{LoadError, files, observe};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use events::{Happened, Stage, Subject};
use nodes::Nodes;
use probe::{Prober, lost};
use report::{Measured, Report, Settling, Startup};
use script::{Script, ScriptError};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How long the cluster may take to be whole, at the beginning and at the end.
const PATIENCE: Duration = Duration::from_mins(2);
/// How long even leaders are waited for.
const EVEN: Duration = Duration::from_secs(20);

/// Runs a local cluster under load, injects failures and membership changes, and reports availability.
#[derive(Debug, Parser)]
#[command(
    name = "generation-cluster-load",
    version,
    max_term_width = 100,
    after_help = "Examples:\n  \
        generation-cluster-load --print-script > storm.toml    # a documented script to start from\n  \
        generation-cluster-load --script storm.toml --html storm.html\n\n\
        Exit codes: 0 passed, 1 an acknowledged write was lost, an event failed or a shard accepted no \
        write, 2 usage, 5 the cluster failed to run."
)]
struct Args {
    /// Script of the run (TOML) [default: five nodes under load, no events].
    #[arg(long, value_name = "FILE")]
    script: Option<PathBuf>,
    /// Print the documented default script and exit.
    #[arg(long)]
    print_script: bool,
    /// Check the script and exit.
    #[arg(long)]
    check: bool,
    /// Path of the generation binary [default: next to this one].
    #[arg(long, value_name = "FILE")]
    generation_bin: Option<PathBuf>,
    /// Directory for the nodes' files, kept afterwards; it must be new or empty [default: a temporary one].
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Write the report as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Write the report as an HTML page.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

/// Why there is no report.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// The script.
    #[error(transparent)]
    Script(#[from] ScriptError),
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
                Failure::Script(_) | Failure::Cluster(LoadError::System { .. }) => 2,
                _ => 5,
            })
        }
    }
}

/// Does what the command line asks for; whether the outcome is good.
fn perform(args: &Args) -> Result<bool, Failure> {
    if args.print_script {
        out!("{}", script::DEFAULT);
        return Ok(true);
    }
    let script = args
        .script
        .as_deref()
        .map(Script::load)
        .transpose()?
        .unwrap_or_default();
    if args.check {
        outln!("valid: {} events in {:?}", script.events.len(), script.duration);
        return Ok(true);
    }
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
        // The first signal ends the load and reports what there is; the second ends the program, and the nodes with it.
        signal_hook::flag::register_conditional_shutdown(signal, 130, Arc::clone(&stop))
            .and_then(|_| signal_hook::flag::register(signal, Arc::clone(&stop)))
            .map_err(LoadError::system("cannot install signal handlers"))?;
    }
    more_files();
    let program = generation_program(args.generation_bin.as_deref()).map_err(generation_bench::BenchError::from)?;
    let program = program
        .canonicalize()
        .map_err(LoadError::system(&program.display().to_string()))?;
    let temporary;
    let directory = if let Some(directory) = &args.data {
        std::fs::create_dir_all(directory).map_err(LoadError::system(&directory.display().to_string()))?;
        directory.clone()
    } else {
        temporary = tempfile::tempdir().map_err(LoadError::system("cannot create a temporary directory"))?;
        temporary.path().to_owned()
    };
    // Commands are run in it.
    let directory = directory
        .canonicalize()
        .map_err(LoadError::system(&directory.display().to_string()))?;
    let report = measure(script, &directory, &program, &stop)?;
    out!("{}", report.text());
    if let Some(path) = &args.json {
        let json = serde_json::to_vec_pretty(&report).map_err(|error| Failure::Page(error.to_string()))?;
        std::fs::write(path, json).map_err(LoadError::system(&path.display().to_string()))?;
    }
    if let Some(path) = &args.html {
        let page = report.html().map_err(Failure::Page)?;
        std::fs::write(path, page).map_err(LoadError::system(&path.display().to_string()))?;
    }
    Ok(report.is_good() && !stop.load(Ordering::Relaxed))
}

/// Raises the limit on open files as far as it may be: each client has a socket.
fn more_files() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // Where that is refused, fewer clients connect, and the report says so.
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    );
}

/// Starts the nodes, has the first of them found a cluster and take in the others, and waits until every node knows where
/// everything is, and until every shard has all its replicas.
fn start(subject: Subject<'_>, founder: &Path) -> Result<Startup, LoadError> {
    let began = Instant::now();
    let since = || began.elapsed().as_secs_f64() * 1e3;
    let cluster = &subject.script.cluster;
    let first = subject.nodes.enrol(cluster.nodes);
    let ids: Vec<u64> = first.iter().map(|plan| plan.id).collect();
    let addrs: Vec<SocketAddr> = first.iter().map(|plan| plan.addr).collect();
    subject.nodes.start(&ids)?;
    let serving_ms = since();
    let replace_after = humantime::format_duration(cluster.replace_after).to_string();
    let replicas = cluster.replicas.to_string();
    let words = [
        "init",
        "--replication-factor",
        &replicas,
        "--replace-after",
        &replace_after,
    ];
    subject.program.cluster(founder, &words.map(str::to_owned))?;
    if addrs.len() > 1 {
        let mut words = vec!["join".to_owned()];
        words.extend(addrs.iter().skip(1).map(SocketAddr::to_string));
        subject.program.cluster(founder, &words)?;
    }
    let joined_ms = since();
    observe::wait_until_known(subject.client, &addrs, PATIENCE)?;
    let known_ms = since();
    subject.wait_until_whole(PATIENCE)?;
    Ok(Startup {
        nodes: cluster.nodes,
        serving_ms,
        joined_ms,
        known_ms,
        whole_ms: since(),
    })
}

/// Where the script's nodes are to be.
fn layout(script: &Script) -> Result<Layout, LoadError> {
    let cluster = &script.cluster;
    let count = script.all_nodes();
    let addresses = files::free_addresses(2 * count).map_err(LoadError::system("cannot find free ports"))?;
    let (own, gossip) = addresses.split_at(count as usize);
    let places = (1_u64..)
        .zip(own.iter().zip(gossip))
        .map(|(id, (&listen, &gossip))| Place {
            listen,
            gossip,
            zone: cluster.zone_of(id),
            data_dir: format!("node-{id}"),
        });
    Ok(Layout {
        places: places.collect(),
        first: cluster.nodes as usize,
        shards: cluster.shards,
        durability: cluster.durability.clone(),
        memory: cluster.memory.clone(),
        policy: cluster.policy.clone(),
    })
}

fn measure(script: Script, directory: &Path, program: &Path, stop: &AtomicBool) -> Result<Report, Failure> {
    let environment = Environment::capture();
    let program = Program {
        path: program.to_owned(),
        directory: directory.to_owned(),
    };
    let plan = files::write(&program, &layout(&script)?)?;
    let client = plan.client;
    let nodes = Nodes::new(program.path.clone(), plan.nodes, script.cluster.cpu_percent)?;
    let subject = Subject {
        script: &script,
        nodes: &nodes,
        program: &program,
        client: &client,
    };
    let startup = start(subject, &plan.founder)?;
    observe::wait_until_even(&client, EVEN)?;
    let idle_cpu = idle_cpu(&nodes, script.idle, stop);
    // No sooner: leaders can be even in number while some are still on their way home from the founding.
    let leaders_before = observe::leaders(&client)?;
    if script.load.fill {
        fill::write(&client, &workload(&script)?, stop)?;
    }
    let began = Instant::now();
    let writers = Prober::start(client.clone(), script.cluster.shards, script.probe.clone(), began)?;
    let outcome = under_load(subject, began, stop);
    let probes = writers.finish()?;
    let (events, load) = outcome?;
    // Whatever was left stopped: what was acknowledged is looked for on a whole cluster.
    let ended = Instant::now();
    nodes.start(&nodes.stopped())?;
    subject.wait_until_whole(PATIENCE)?;
    let whole_ms = ended.elapsed().as_secs_f64() * 1e3;
    let even = observe::wait_until_even(&client, EVEN)?;
    let keeps = script.cluster.policy == "no-evict";
    let lost = keeps.then(|| block_on(lost(&client, &probes))).transpose()?;
    let leaders_after = observe::leaders(&client)?;
    let gossip_bytes = observe::gossip_bytes(&client)?;
    nodes.stop(&nodes.ids());
    Ok(Report::from(Measured {
        environment,
        script,
        startup,
        idle_cpu,
        events,
        probes,
        lost,
        terms: leaders_after.terms.saturating_sub(leaders_before.terms),
        leaders: [leaders_before.led, leaders_after.led],
        settling: Settling {
            whole_ms,
            even_ms: even.map(|even| even.as_secs_f64() * 1e3),
        },
        gossip_bytes,
        load,
    }))
}

/// Each node's CPU while nobody asks for anything, over the second half of `idle`: the first is for shards to quiesce.
fn idle_cpu(nodes: &Nodes, idle: Duration, stop: &AtomicBool) -> BTreeMap<u64, f64> {
    let quiet = Quiet {
        began: Instant::now(),
        stop,
    };
    quiet.wait_until(idle / 2);
    let used = || -> BTreeMap<u64, u64> {
        let used = |(id, pid)| Some((id, ProcessProbe { pids: vec![pid] }.sample()?.cpu_ns));
        nodes.running().into_iter().filter_map(used).collect()
    };
    let (before, began) = (used(), Instant::now());
    quiet.wait_until(idle);
    let (after, lasted) = (used(), began.elapsed());
    let share = |(id, ns): (u64, u64)| {
        let since = ns.saturating_sub(*before.get(&id)?);
        Some((id, since as f64 / lasted.as_nanos() as f64))
    };
    after.into_iter().filter_map(share).collect()
}

/// The time of the bench's run; what happens is told in that of the probes, which began before it.
struct Loaded<'a> {
    notes: &'a Notes<'a>,
    began: Instant,
}

impl Stage for Loaded<'_> {
    fn wait_until(&self, at: Duration) -> bool {
        self.notes.wait_until(at.as_secs_f64())
    }

    fn now_s(&self) -> f64 {
        self.began.elapsed().as_secs_f64()
    }

    fn note(&self, text: &str) {
        self.notes.note(text);
    }
}

/// The time since the beginning, where there is no load.
struct Quiet<'a> {
    began: Instant,
    stop: &'a AtomicBool,
}

impl Stage for Quiet<'_> {
    fn wait_until(&self, at: Duration) -> bool {
        while !self.stop.load(Ordering::Relaxed) {
            let left = at.saturating_sub(self.began.elapsed());
            if left.is_zero() {
                return true;
            }
            std::thread::sleep(left.min(Duration::from_millis(10)));
        }
        false
    }

    fn now_s(&self) -> f64 {
        self.began.elapsed().as_secs_f64()
    }

    fn note(&self, _text: &str) {}
}

/// How often it is looked whether the load may end.
const STEP: Duration = Duration::from_millis(10);
/// How long a load may outlast its script's time while events are still being carried out.
const OVERTIME: Duration = Duration::from_hours(1);

/// What the load goes through: clients that know where every shard is led.
fn connector(client: &Path) -> ClusterConnector {
    ClusterConnector {
        cluster: Arc::new(GenerationConnector {
            database: 0,
            config: client.to_owned(),
        }),
    }
}

/// What the load asks for.
fn workload(script: &Script) -> Result<WorkloadSpec, Failure> {
    let (reads, writes) = (script.load.reads, 100 - script.load.reads);
    Ok(WorkloadSpec {
        mix: format!("get={reads},put={writes}")
            .parse::<Mix>()
            .map_err(generation_bench::BenchError::Settings)?,
        keys: script.load.keys,
        value_size: SizeDistribution::Fixed {
            bytes: script.load.value,
        },
        ..WorkloadSpec::default()
    })
}

/// Carries out the events under load, which ends when they and its time are over.
fn under_load(
    subject: Subject<'_>,
    began: Instant,
    stop: &AtomicBool,
) -> Result<(Vec<Happened>, Option<RunResult>), Failure> {
    let script = subject.script;
    if script.load.rate == 0.0 {
        let stage = Quiet { began, stop };
        let happened = subject.play(&stage);
        stage.wait_until(script.duration);
        return Ok((happened, None));
    }
    let workload = workload(script)?;
    let settings = RunSettings {
        mode: Mode::Open {
            rate_per_s: script.load.rate,
            arrival: Arrival::Poisson,
        },
        connections: script.load.connections,
        warmup: Duration::ZERO,
        duration: script.duration + OVERTIME,
        interval: Duration::from_millis(200),
        // Many nodes share few processors with it.
        spin: false,
        punctual: false,
        ..RunSettings::default()
    };
    let happened = Mutex::new(None);
    let over = AtomicBool::new(false);
    let mut progress = |_| ();
    let context = RunContext {
        stop: &over,
        probe: None,
        progress: &mut progress,
        script: Some(Box::new(|notes: &Notes<'_>| {
            let all = subject.play(&Loaded { notes, began });
            notes.wait_until(script.duration.as_secs_f64());
            *happened.lock().unwrap_or_else(PoisonError::into_inner) = Some(all);
        })),
        keep_operations: false,
    };
    let played = || happened.lock().unwrap_or_else(PoisonError::into_inner).is_some();
    let mut result = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) && !over.load(Ordering::Relaxed) && !played() {
                std::thread::sleep(STEP);
            }
            over.store(true, Ordering::Relaxed);
        });
        let result = run(&connector(subject.client), &workload, &settings, context);
        over.store(true, Ordering::Relaxed);
        result
    })?;
    result.interrupted = stop.load(Ordering::Relaxed);
    "cluster".clone_into(&mut result.target);
    Ok((
        happened
            .into_inner()
            .unwrap_or_else(PoisonError::into_inner)
            .unwrap_or_default(),
        Some(result),
    ))
}
