//! An hour of production: a store or a cache, as `generation setup` writes it, serves several applications through failures and
//! maintenance.
//!
//! ```text
//! load ─▶ router: MTU 1500, delay ─▶ nodes: two cores, TLS, a disk, a memory limit ◀─ events
//!   │                                  │
//!   ▼ what was lost                    ▼ memory, disk, descriptors ─▶ growth, chart
//! ```
//!
//! A restart hides a leak, so the events take the first three fifths of the time, and growth is judged by the rest.

mod chart;
mod events;
mod failed_steps;
mod growth;
mod load;
mod mode;
mod site;
mod usage;

use std::fs::{self, File};
use std::io::BufWriter;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser;
use generation_cluster_load::LoadError;
use generation_cluster_load::program::Program;

use self::failed_steps::{FailedSteps, RECOVERY};
use self::load::{Shared, Tally};
use self::mode::Mode;
use self::site::{JOURNAL_BYTES, Network, Site};

/// The part of the time after which nothing happens any more.
const CALM_FROM: f64 = 0.6;

/// In a shorter run the cache and the journals are still filling when the calm begins.
const JUDGED_FROM: Duration = Duration::from_mins(30);

/// How often a run of that length must have filled the journals.
const LEAST_LAPS: f64 = 2.0;

/// The type of a file system in memory.
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

/// Runs a cluster under a mixed load and through failures and maintenance, and watches what its nodes use.
#[derive(Debug, Parser)]
#[command(
    name = "soak",
    after_help = "Exit codes: 0 passed, 1 failed, 2 usage, or the cluster could not be set up. It needs root."
)]
struct Args {
    /// Path of the generation binary.
    #[arg(long, value_name = "FILE")]
    generation_bin: PathBuf,
    /// Directory on a disk for the nodes' files and the chart. It must be new or empty.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Run a cache, as `generation setup --as-cache` writes it, instead of a store.
    #[arg(long)]
    as_cache: bool,
    /// Length of the run. Growth is judged from 30 minutes on.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=1_440))]
    minutes: u64,
    /// The memory limit of each node, in MiB.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u64).range(512..=4_096))]
    memory_limit: u64,
}

fn main() -> ExitCode {
    match perform(&Args::parse()) {
        Ok(failures) => {
            for failure in &failures {
                println!("FAILED: {failure}");
            }
            ExitCode::from(u8::from(!failures.is_empty()))
        }
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}

/// Returns what has failed.
fn perform(args: &Args) -> Result<Vec<String>, LoadError> {
    let about = |path: &PathBuf| LoadError::system(&path.display().to_string());
    fs::create_dir_all(&args.data).map_err(about(&args.data))?;
    let program = Program {
        path: args
            .generation_bin
            .canonicalize()
            .map_err(about(&args.generation_bin))?,
        directory: args.data.canonicalize().map_err(about(&args.data))?,
    };
    if rustix::fs::statfs(&program.directory).is_ok_and(|found| found.f_type == TMPFS_MAGIC) {
        let text = format!("{} is in memory: name a directory on a disk", args.data.display());
        return Err(LoadError::Program(text));
    }
    let (network, clients) =
        Network::new().map_err(LoadError::system("cannot make network namespaces, which need root"))?;
    let duration = Duration::from_mins(args.minutes);
    let limit_bytes = args.memory_limit << 20;
    let mode = if args.as_cache { Mode::Cache } else { Mode::Store };
    clients.run(move || soak(&Site::start(mode, network, program, limit_bytes)?, duration))
}

fn soak(site: &Site, duration: Duration) -> Result<Vec<String>, LoadError> {
    let calm_length = duration.mul_f64(1.0 - CALM_FROM);
    let shared = Shared {
        site,
        began: Instant::now(),
        // Each part of the calm sees every size.
        drift: calm_length / growth::PARTS,
        is_over: AtomicBool::new(false),
    };
    let parts_path = site.program.directory.join("memory.log");
    let (events, calm, samples, tallies, logged) = thread::scope(|scope| {
        let applications: Vec<_> = load::applications(site.mode)
            .map(|application| scope.spawn(|| load::run(application, &shared)))
            .collect();
        let watcher = scope.spawn(|| usage::watch(&shared));
        let logger = scope.spawn(|| usage::log_memory_parts(&shared, &parts_path));
        let events = events::play(site, shared.began, duration);
        // Events that take longer than planned do not shorten the calm.
        let calm_from = duration.mul_f64(CALM_FROM).max(shared.began.elapsed() + RECOVERY);
        let calm = calm_from..calm_from + calm_length;
        thread::sleep(calm.end.saturating_sub(shared.began.elapsed()));
        shared.is_over.store(true, Ordering::Relaxed);
        let ended = applications
            .into_iter()
            .map(|thread| thread.join().expect("no application panics"));
        let tallies: Vec<Tally> = ended.collect();
        let samples = watcher.join().expect("the watcher does not panic");
        (
            events,
            calm,
            samples,
            tallies,
            logger.join().expect("the logger does not panic"),
        )
    });

    let mut failures: Vec<String> = events.iter().filter_map(events::Happened::failure).collect();
    println!("\n{}", Tally::HEADING);
    for tally in &tallies {
        println!("{tally}");
        failures.extend(tally.failures());
    }
    let failed_steps = FailedSteps::new(&events, tallies.iter().flat_map(Tally::failed_steps));
    print!("\n{failed_steps}");
    failures.extend(failed_steps.failures());
    let steps_path = site.program.directory.join("failed-steps.log");
    let listed = File::create(&steps_path).and_then(|file| failed_steps.log(BufWriter::new(file)));
    listed.map_err(LoadError::system(&steps_path.display().to_string()))?;
    println!("{} lists each failed step.", steps_path.display());
    failures.extend(site.deaths());
    failures.extend(usage::over_limit(&samples, site.limit_bytes));
    println!();
    if site.mode == Mode::Store {
        let written: u64 = tallies.iter().map(|tally| tally.written_bytes).sum();
        let laps = written as f64 / JOURNAL_BYTES as f64;
        println!("The values written fill a node's journals {laps:.1} times.");
        let is_light = duration >= JUDGED_FROM && laps < LEAST_LAPS;
        failures.extend(is_light.then(|| "the load was too light to fill the journals twice".to_owned()));
    } else {
        failures.extend(usage::entries_on_disk(&samples));
    }
    let trends = growth::trends(&samples, &calm);
    for trend in &trends {
        println!("{trend}");
    }
    if duration >= JUDGED_FROM {
        let growing = trends.iter().filter(|trend| trend.keeps_growing());
        failures.extend(growing.map(|trend| format!("it keeps growing: {trend}")));
    } else {
        println!("skipped: the run is too short to judge growth");
    }
    let path = site.program.directory.join("soak.svg");
    let drawn = chart::draw(&samples, &events, site.limit_bytes).map_err(LoadError::Program)?;
    fs::write(&path, drawn).map_err(LoadError::system(&path.display().to_string()))?;
    println!("{} shows them over time.", path.display());
    logged.map_err(LoadError::system(&parts_path.display().to_string()))?;
    println!("{} shows what held the memory.", parts_path.display());
    Ok(failures)
}
