//! Real faults: a cluster of real processes, each on a machine of its own, is cut off, stopped, killed, starved and robbed of its power,
//! while clients note what they ask for and are told. What they noted is judged as the simulator's histories are.
//!
//! ```text
//! machines (network namespaces) ◀─ router: delay, loss, order, partitions
//!   nodes: generation serve, an ext4 each, limits, a clock
//!   clients ─▶ history ─▶ the simulator's checks
//! ```
//!
//! A seed names what is done, in which order, to whom and for how long; what it meets is as real as the machine. What the machine does not
//! allow is left out and said; what is left is done.

mod incidents;
mod moments;
mod node;
mod site;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Parser;
use generation_cluster_load::LoadError;
use generation_cluster_load::files::{self, Layout, Place};
use generation_cluster_load::observe;
use generation_cluster_load::program::Program;
use generation_sim::Dice;
use generation_sim::check::check;
use generation_sim::history::{Event, Header, History, Outcome};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag::register_conditional_shutdown;

use incidents::{Incident, Site};
use node::Node;
use site::{Ground, NODES};
use workload::{Direction, Phase};

/// Ports of every node.
const PORT: u16 = 7000;
const GOSSIP_PORT: u16 = 7001;
/// Shards, each with a replica on every node.
const SHARDS: u16 = 4;
/// How long a cluster may take to be whole, even on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_mins(2);
/// How long the checks let a cluster recover (`recovery`), and a little.
const RECOVERY: Duration = Duration::from_millis(5500);

/// Does to a cluster of real processes whatever this machine allows, and judges what its clients saw.
#[derive(Debug, Parser)]
#[command(name = "faults", version, max_term_width = 100)]
struct Args {
    /// The program to test.
    #[arg(long, value_name = "FILE")]
    generation_bin: PathBuf,
    /// Directory for files; it must know `O_DIRECT`. Histories of seeds that fail stay there.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// The seed to begin with [default: one that nobody has run].
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// No seed is begun after this time.
    #[arg(long, value_name = "S", default_value_t = 60)]
    seconds: u64,
    /// How nodes are to keep what they acknowledge. With `memory` a blackout takes everything, which must be found.
    #[arg(long, value_name = "sync|memory", default_value = "sync")]
    durability: String,
    /// The nodes' setting `io_backend`. Each seed runs once with each value; `auto` is io_uring where that is allowed.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', default_value = "auto,epoll")]
    io_backend: Vec<String>,
}

/// The settings of all nodes in one run.
#[derive(Debug, Clone, Copy)]
struct Settings<'a> {
    durability: &'a str,
    io_backend: &'a str,
}

/// What a seed has come to.
#[derive(Debug, Default)]
struct Tally {
    faults: BTreeMap<Incident, u64>,
    answered: u64,
    refused: u64,
    in_doubt: u64,
    /// Log indexes at which the states of several replicas were compared.
    compared: u64,
    violations: Vec<String>,
}

fn main() -> ExitCode {
    let args = Args::parse();
    match perform(&args) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs seeds for as long as there is time; whether all of them are good.
fn perform(args: &Args) -> Result<bool, String> {
    let began = Instant::now();
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        // The first signal puts everything away and ends; the second ends.
        register_conditional_shutdown(signal, 130, Arc::clone(&stop))
            .and_then(|_| signal_hook::flag::register(signal, Arc::clone(&stop)))
            .map_err(|error| format!("cannot catch signals: {error}"))?;
    }
    let failed = |path: &Path, error: std::io::Error| format!("{}: {error}", path.display());
    std::fs::create_dir_all(&args.data).map_err(|error| failed(&args.data, error))?;
    let data = args.data.canonicalize().map_err(|error| failed(&args.data, error))?;
    let program = args.generation_bin.canonicalize();
    let program = program.map_err(|error| failed(&args.generation_bin, error))?;
    let fresh = || {
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| since.as_secs())
    };
    let first = args.seed.unwrap_or_else(fresh);
    let trial = tempfile::tempdir_in(&data).map_err(|error| failed(&data, error))?;
    let ground = Ground::explore(trial.path(), first)?;
    drop(trial);
    for (need, why) in &ground.refused {
        let left_out = Incident::ALL.iter().filter(|incident| incident.need() == Some(*need));
        let names: Vec<&str> = left_out.map(|incident| incident.name()).collect();
        println!("skipped: {}: {why}", names.join(", "));
    }
    let mut is_good = true;
    let mut seeds = 0;
    let mut all = Tally::default();
    let mut seed = first;
    while seeds == 0 || began.elapsed().as_secs() < args.seconds {
        for io_backend in &args.io_backend {
            let durability = &args.durability;
            let settings = Settings { durability, io_backend };
            let directory = tempfile::tempdir_in(&data).map_err(|error| failed(&data, error))?;
            let (history, tally) = run(&ground, &program, directory.path(), settings, seed, &stop)?;
            println!(
                "seed {seed} on {io_backend}: {} faults, {} operations answered, {} refused, {} in doubt, {} states \
                 compared, {} violations",
                tally.faults.values().sum::<u64>(),
                tally.answered,
                tally.refused,
                tally.in_doubt,
                tally.compared,
                tally.violations.len()
            );
            if !tally.violations.is_empty() {
                is_good = false;
                let path = data.join(format!("{seed}-{io_backend}.ndjson"));
                std::fs::write(&path, history.to_text()).map_err(|error| failed(&path, error))?;
                // What the nodes said goes with it.
                let _ = directory.keep();
                for violation in &tally.violations {
                    println!("  VIOLATION {violation}");
                }
                println!(
                    "  the history is in {}; again: tests/faults/random-faults --seed {seed} --seconds 0 --io-backend {io_backend}",
                    path.display()
                );
            }
            all.add(tally);
        }
        seeds += 1;
        seed += 1;
    }
    let faults: Vec<String> = all
        .faults
        .iter()
        .map(|(kind, count)| format!("{} {count}", kind.name()))
        .collect();
    println!("faults by kind: {}", faults.join(", "));
    if let Some(router) = &ground.router {
        let [passed, lost, doubled] = router.packets();
        println!("packets: {passed} passed, {lost} lost, {doubled} doubled");
    }
    println!(
        "{seeds} seeds, {} operations checked, {} violations",
        all.answered + all.refused + all.in_doubt,
        all.violations.len()
    );
    Ok(is_good)
}

impl Tally {
    fn add(&mut self, other: Self) {
        for (kind, count) in other.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        self.answered += other.answered;
        self.refused += other.refused;
        self.in_doubt += other.in_doubt;
        self.compared += other.compared;
        self.violations.extend(other.violations);
    }

    /// Counts what a history holds, and judges it.
    fn judge(&mut self, history: &History) {
        let mut replicas: BTreeMap<(u16, u64), BTreeSet<u32>> = BTreeMap::new();
        for event in &history.events {
            match event {
                Event::Return { outcome, .. } => match outcome {
                    Outcome::Done(_) => self.answered += 1,
                    Outcome::Refused { .. } => self.refused += 1,
                    Outcome::InDoubt { .. } => self.in_doubt += 1,
                },
                Event::State { node, shard, index, .. } => {
                    replicas.entry((*shard, *index)).or_default().insert(*node);
                }
                _ => {}
            }
        }
        self.compared = replicas.values().filter(|nodes| nodes.len() > 1).count() as u64;
        if self.compared == 0 {
            self.violations
                .push("no two replicas were ever seen at the same place of their log".into());
        }
        self.violations.extend(check(history).iter().map(ToString::to_string));
    }
}

/// Founds a cluster in this directory: its nodes, and its clients' configuration.
fn found(
    ground: &Ground,
    program: &Path,
    directory: &Path,
    settings: Settings<'_>,
) -> Result<(Vec<Node>, PathBuf), String> {
    let said = |error: LoadError| error.to_string();
    let program = Program {
        path: program.to_owned(),
        directory: directory.to_owned(),
    };
    let places = (1..)
        .zip(&ground.machines[..NODES])
        .map(|(id, machine): (u64, _)| Place {
            listen: (machine.addr(), PORT).into(),
            gossip: (machine.addr(), GOSSIP_PORT).into(),
            zone: 0,
            data_dir: format!("node-{id}"),
        });
    let layout = Layout {
        places: places.collect(),
        first: NODES,
        cores: 1,
        shards: SHARDS,
        durability: settings.durability.into(),
        memory: "64MiB".into(),
        policy: "no-evict".into(),
    };
    let plan = files::write(&program, &layout).map_err(said)?;
    let mut nodes = Vec::new();
    for (plan, machine) in plan.nodes.into_iter().zip(&ground.machines) {
        let id = plan.id;
        let mut node = Node::new(&program.path, plan, machine.clone(), settings.io_backend);
        node.disk = ground.disk(directory, id)?;
        node.limits = ground.limits(directory, id)?;
        node.clock = ground.clock(directory, id)?;
        node.start()?;
        nodes.push(node);
    }
    let addrs: Vec<String> = nodes.iter().skip(1).map(|node| node.plan.addr.to_string()).collect();
    let founder = plan.founder;
    ground
        .clients()
        .run(move || {
            program.cluster(
                &founder,
                &["init".into(), "--replication-factor".into(), NODES.to_string()],
            )?;
            program.cluster(&founder, &[vec!["join".into()], addrs].concat())
        })
        .map_err(said)?;
    wait_until_whole(ground, &plan.client)?;
    Ok((nodes, plan.client))
}

/// Waits until every shard has a leader and all its replicas.
fn wait_until_whole(ground: &Ground, client: &Path) -> Result<(), String> {
    let client = client.to_owned();
    let count = NODES as u64;
    let wait = move || observe::wait_until_whole(&client, count, count, WAIT_TIMEOUT);
    ground.clients().run(wait).map(drop).map_err(|error| error.to_string())
}

/// The nodes that have ended though nobody wanted them to.
fn deaths(nodes: &mut [Node]) -> Vec<String> {
    let dead = nodes.iter_mut().filter_map(|node| node.has_ended().then_some(&*node));
    dead.map(|node| format!("node {} has ended by itself: {}", node.plan.id, node.last_words()))
        .collect()
}

/// Has one seed happen to a new cluster.
fn run(
    ground: &Ground,
    program: &Path,
    directory: &Path,
    settings: Settings<'_>,
    seed: u64,
    stop: &AtomicBool,
) -> Result<(History, Tally), String> {
    let mut dice = Dice::new(seed);
    let (mut nodes, client) = found(ground, program, directory, settings)?;
    let starts = nodes.iter().map(|node| node.starts.clone()).collect();
    let direction = Arc::new(Direction::new(starts, SHARDS));
    let directed = direction.clone();
    let config = client.clone();
    let agents_seed = dice.roll();
    let work = ground
        .clients()
        .spawn(move || workload::run(&config, &directed, agents_seed));
    while direction.is(Phase::Connect) && !work.is_finished() {
        std::thread::sleep(Duration::from_millis(10));
    }
    let mut tally = Tally::default();
    let mut events = Vec::new();
    let mut left = ground.incidents();
    while !left.is_empty() {
        std::thread::sleep(Duration::from_millis(200 + dice.below(1500)));
        if stop.load(Ordering::Relaxed) {
            return Err("it was interrupted".into());
        }
        // Every fault is undone by now, and the next may start a node that has died of itself.
        tally.violations.extend(deaths(&mut nodes));
        let incident = left.swap_remove(dice.below(left.len() as u64) as usize);
        events.push(Event::Fault {
            at: direction.moments.now(),
            what: incident.name().into(),
        });
        let mut site = Site {
            nodes: &mut nodes,
            router: ground.router.as_ref(),
            moments: &direction.moments,
        };
        if let Err(error) = incident.happen(&mut site, &mut dice) {
            tally.violations.push(format!("{}: {error}", incident.name()));
            break;
        }
        *tally.faults.entry(incident).or_default() += 1;
    }
    // How fast it is whole again is for benchmarks to say; that it serves from then on is judged.
    if let Err(error) = wait_until_whole(ground, &client) {
        tally.violations.push(format!("after the last fault: {error}"));
    }
    events.push(Event::Calm {
        at: direction.moments.now(),
    });
    std::thread::sleep(RECOVERY);
    direction.enter(Phase::Audit);
    let work = work.join().map_err(|_| "the clients panicked".to_owned())?;
    events.extend(work.map_err(|error| error.to_string())?);
    events.sort_by_key(Event::at);
    tally.violations.extend(deaths(&mut nodes));
    for node in &nodes {
        let said = node.said();
        if let Some(line) = said.lines().find(|line| line.contains("panicked")) {
            tally.violations.push(format!("node {} panicked: {line}", node.plan.id));
        }
    }
    let mut history = History::new(Header::new("faults", seed));
    history.events = events;
    tally.judge(&history);
    Ok((history, tally))
}
