//! `sim`: runs seeds of scenarios, replays one, makes it smaller, judges histories.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, Subcommand};
use generation_sim::history::History;
use generation_sim::large::{self, LargeError, LargeSetup, Outcome, Phase};
use generation_sim::log::logged;
use generation_sim::runner::{Omission, Run, replay_line, run, shrink};
use generation_sim::scenario::{SCENARIOS, Scenario};
use generation_sim::{Dice, check};
use tracing_subscriber::filter::Targets;

/// The system's allocator takes a twelfth of a run. Huge pages do no harm in virtual time, so mimalloc keeps its defaults.
#[global_allocator]
static GLOBAL: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A violation was found.
const EXIT_VIOLATION: u8 = 1;
/// The command line, or a file it names, cannot be used.
const EXIT_USAGE: u8 = 2;

#[derive(Debug, Parser)]
#[command(
    name = "sim",
    about = "Deterministic simulation of Generation: seeds in, violations out."
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Runs seeds, each a run of its own, and says of those that fail how to run them again.
    Run {
        /// How many seeds.
        #[arg(long, default_value_t = 100)]
        seeds: u64,
        /// Ends after the seed with which so many seconds have passed, however many seeds are left.
        #[arg(long)]
        seconds: Option<u64>,
        /// A scenario, or all whose names begin with this word, such as `cluster`; all there are without. Several take turns.
        #[arg(long)]
        scenario: Vec<String>,
        /// The first seed. Without, seeds nobody has run.
        #[arg(long)]
        seed_from: Option<u64>,
        /// Where to keep the histories of failing seeds.
        #[arg(long)]
        keep: Option<PathBuf>,
    },
    /// Runs one seed twice, compares, and tells what happened.
    Replay {
        /// The seed.
        seed: u64,
        /// The scenario.
        #[arg(long)]
        scenario: String,
        /// Incidents to leave out, by number.
        #[arg(long, value_delimiter = ',')]
        without: Vec<usize>,
        /// Operations at most.
        #[arg(long, default_value_t = 0)]
        operations: u64,
        /// Prints what the nodes log, as far as it passes this filter, such as `generation_node=debug,openraft=warn`.
        #[arg(long, value_name = "FILTER")]
        log: Option<Targets>,
        /// Where to write the history.
        #[arg(long)]
        history: Option<PathBuf>,
    },
    /// Finds how little of a failing seed is enough to fail.
    Shrink {
        /// The seed.
        seed: u64,
        /// The scenario.
        #[arg(long)]
        scenario: String,
        /// Where to write the history of the smallest run.
        #[arg(long)]
        history: Option<PathBuf>,
    },
    /// Judges a history.
    Check {
        /// The file.
        file: PathBuf,
    },
    /// Lists the scenarios.
    Scenarios,
    /// Runs a large cluster through its phases: start, join storm, change of the map, idle, reconnect storm, failover of a zone; and says
    /// what each took and cost.
    Large {
        /// How many nodes; several sizes are run one after the other.
        #[arg(long, value_delimiter = ',', default_value = "100")]
        nodes: Vec<usize>,
        /// How many zones they are in.
        #[arg(long, default_value_t = 3)]
        zones: usize,
        /// How many shards there are.
        #[arg(long, default_value_t = 256)]
        shards: u16,
        /// How many clients come back at once.
        #[arg(long, default_value_t = 10_000)]
        clients: usize,
        /// Most nodes of a cluster in which each keeps an eye on every other. In a larger one they do so on their neighbours alone.
        #[arg(long, default_value_t = LargeSetup::default().mesh)]
        mesh: usize,
        /// The seed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Prints a line of JSON for each size instead, for `sim page`.
        #[arg(long)]
        json: bool,
        /// Prints what the nodes log, as `replay` does. `generation_sim=info` names the replicas of shards that have no leader.
        #[arg(long, value_name = "FILTER", conflicts_with = "json")]
        log: Option<Targets>,
    },
    /// Counts datagrams, bytes and syncs for a request, in clusters of several sizes under the same load for each node.
    Cost {
        /// The sizes.
        #[arg(long, value_delimiter = ',', default_value = "3,12,48,200")]
        nodes: Vec<u16>,
        /// The seed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Draws a page of what `sim large --json` has printed: cost against size.
    Page {
        /// Files of such lines.
        #[arg(required = true)]
        results: Vec<PathBuf>,
        /// Where to write the page.
        #[arg(long, short)]
        output: PathBuf,
    },
    /// Plants bugs in the node one by one, and says which property finds each, after how many seeds. Needs a build with the feature
    /// `mutants`.
    Mutants {
        /// How many seeds at most for each.
        #[arg(long, default_value_t = 100)]
        seeds: u64,
        /// The first seed. Without, seeds nobody has run.
        #[arg(long)]
        seed_from: Option<u64>,
        /// These alone, by name.
        #[arg(long, value_delimiter = ',')]
        only: Vec<String>,
        /// Leave these out, such as those that scripted tests catch.
        #[arg(long, value_delimiter = ',')]
        except: Vec<String>,
    },
}

fn main() -> ExitCode {
    match execute(Cli::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(EXIT_VIOLATION),
        Err(message) => {
            eprintln!("sim: {message}");
            ExitCode::from(EXIT_USAGE)
        }
    }
}

/// Executes a command; says whether nothing was violated.
fn execute(command: Command) -> Result<bool, String> {
    match command {
        Command::Run {
            seeds,
            seconds,
            scenario,
            seed_from,
            keep,
        } => {
            let scenarios = if scenario.is_empty() {
                SCENARIOS.iter().collect()
            } else {
                let named: Result<Vec<_>, _> = scenario.iter().map(|name| find_all(name)).collect();
                named?.concat()
            };
            let from = seed_from.unwrap_or_else(fresh_seed);
            let limit = seconds.map(Duration::from_secs);
            run_seeds(&scenarios, seeds, limit, from, keep.as_deref())
        }
        Command::Replay {
            seed,
            scenario,
            without,
            operations,
            log,
            history,
        } => {
            let omission = Omission {
                incidents: without.into_iter().collect(),
                operations,
            };
            replay(find(&scenario)?, seed, &omission, log, history.as_deref())
        }
        Command::Shrink {
            seed,
            scenario,
            history,
        } => shrink_seed(find(&scenario)?, seed, history.as_deref()),
        Command::Check { file } => check_file(&file),
        Command::Mutants {
            seeds,
            seed_from,
            only,
            except,
        } => mutants(seeds, seed_from.unwrap_or_else(fresh_seed), &only, &except),
        Command::Large {
            nodes,
            zones,
            shards,
            clients,
            mesh,
            seed,
            json,
            log,
        } => {
            let setup = |nodes| LargeSetup {
                nodes,
                zones,
                shards,
                clients,
                mesh,
                seed,
            };
            logged(log.unwrap_or_default(), || {
                nodes
                    .into_iter()
                    .try_fold(true, |held, nodes| Ok(run_large(&setup(nodes), json)? && held))
            })
        }
        Command::Cost { nodes, seed } => print_costs(&nodes, seed),
        Command::Page { results, output } => draw_page(&results, &output),
        Command::Scenarios => {
            for scenario in SCENARIOS {
                println!("{:20} {}", scenario.name, scenario.about);
            }
            Ok(true)
        }
    }
}

/// Prints a row of a Markdown table for each size.
fn print_costs(sizes: &[u16], seed: u64) -> Result<bool, String> {
    println!(
        "| nodes | datagrams | their bytes | bytes of gossip | syncs | busiest core's share; over the mean | idle datagrams a second: median; most |"
    );
    println!("|---|---|---|---|---|---|---|");
    for &nodes in sizes {
        let cost = large::cost::measure(nodes, seed).map_err(|error| format!("{nodes} nodes: {error}"))?;
        println!(
            "| {nodes} | {:.2} | {:.0} | {:.0} | {:.2} | {:.2} %; {:.2} | {}; {} |",
            cost.datagrams,
            cost.bytes,
            cost.gossip_bytes,
            cost.syncs,
            cost.busiest_share * 100.0,
            cost.busiest_share * f64::from(nodes),
            cost.idle_median,
            cost.idle_max
        );
    }
    Ok(true)
}

/// Runs a large cluster; says whether every phase came to its end.
fn run_large(setup: &LargeSetup, json: bool) -> Result<bool, String> {
    let progress = |phase: &Phase| {
        if json {
            eprintln!(
                "{}: {:.1} simulated s in {:.1} s",
                phase.name, phase.simulated_s, phase.took_s
            );
        } else {
            print_phase(phase);
        }
    };
    if !json {
        println!(
            "{} nodes, {} shards, {} clients",
            setup.nodes, setup.shards, setup.clients
        );
    }
    match large::run(setup, progress) {
        Ok(outcome) if json => {
            let line = serde_json::to_string(&outcome).map_err(|error| error.to_string())?;
            println!("{line}");
            Ok(true)
        }
        Ok(outcome) => {
            println!(
                "{:.1} simulated s in {:.1} s ({:.1} s CPU)",
                outcome.simulated_s, outcome.took_s, outcome.cpu_s
            );
            Ok(true)
        }
        Err(LargeError::Setup(message)) => Err(message.to_owned()),
        Err(error) => {
            eprintln!("FAILED: {error}");
            Ok(false)
        }
    }
}

fn print_phase(phase: &Phase) {
    println!(
        "\n{}: {:.1} simulated s in {:.1} s ({:.1} s CPU), {} records changed, {} MB in memory",
        phase.name,
        phase.simulated_s,
        phase.took_s,
        phase.cpu_s,
        phase.records,
        phase.memory_bytes >> 20
    );
    for (what, ms) in &phase.took_ms {
        println!("  {what:20} {:9.2} s", ms / 1e3);
    }
    for (who, sent) in [("a node", &phase.per_node), ("the controller", &phase.controller)] {
        println!(
            "  {who:20} {:9.0} datagrams/s {:9.0} bytes/s, gossip {:4.1} messages/s {:7.0} bytes/s, {:7.2} ms CPU/s",
            sent.datagrams, sent.bytes, sent.gossip_messages, sent.gossip_bytes, sent.cpu_ms
        );
    }
}

fn draw_page(results: &[PathBuf], output: &Path) -> Result<bool, String> {
    let mut outcomes: Vec<Outcome> = Vec::new();
    for file in results {
        let text = std::fs::read_to_string(file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
        for (number, line) in (1..).zip(text.lines()) {
            let outcome = serde_json::from_str(line);
            outcomes.push(outcome.map_err(|error| format!("{}:{number}: {error}", file.display()))?);
        }
    }
    outcomes.sort_by_key(|outcome| outcome.setup.nodes);
    let page = large::page::draw(&outcomes);
    std::fs::write(output, page).map_err(|error| format!("cannot write {}: {error}", output.display()))?;
    Ok(true)
}

/// The scenario of this name, or all whose names begin with the word.
fn find_all(name: &str) -> Result<Vec<&'static Scenario>, String> {
    let begins = |scenario: &&Scenario| scenario.name.split('-').next() == Some(name);
    let family: Vec<_> = SCENARIOS.iter().filter(begins).collect();
    if family.is_empty() {
        return Ok(vec![find(name)?]);
    }
    Ok(family)
}

fn find(name: &str) -> Result<&'static Scenario, String> {
    Scenario::of_name(name).ok_or_else(|| {
        let names: Vec<_> = SCENARIOS.iter().map(|scenario| scenario.name).collect();
        format!("there is no scenario `{name}`; there are {}", names.join(", "))
    })
}

/// A seed from which on nobody has run any: the time, scattered.
fn fresh_seed() -> u64 {
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default();
    // Short enough to be typed.
    Dice::new(now.as_nanos() as u64).below(1 << 40)
}

#[derive(Debug, Default)]
struct Totals {
    failed: u64,
    done: u64,
    refused: u64,
    in_doubt: u64,
    simulated_s: f64,
    sent: u64,
    lost: u64,
    duplicated: u64,
    ambushes: u64,
    points: BTreeMap<&'static str, (u64, u64)>,
    incidents: BTreeMap<&'static str, u64>,
    judged: BTreeMap<&'static str, u64>,
}

impl Totals {
    fn add(&mut self, run: &Run) {
        self.done += run.operations.done;
        self.refused += run.operations.refused;
        self.in_doubt += run.operations.in_doubt;
        self.simulated_s += run.elapsed.as_secs_f64();
        self.sent += run.counters.sent;
        self.lost += run.counters.lost;
        self.duplicated += run.counters.duplicated;
        self.ambushes += run.counters.ambushes;
        for (point, (passed, struck)) in &run.points {
            let of_point = self.points.entry(point).or_default();
            *of_point = (of_point.0 + passed, of_point.1 + struck);
        }
        for (kind, count) in &run.incidents {
            *self.incidents.entry(kind).or_default() += count;
        }
        for (property, count) in &run.judged {
            *self.judged.entry(property).or_default() += count;
        }
    }
}

fn run_seeds(
    scenarios: &[&'static Scenario],
    seeds: u64,
    limit: Option<Duration>,
    from: u64,
    keep: Option<&Path>,
) -> Result<bool, String> {
    let began = Instant::now();
    let mut totals = Totals::default();
    println!("seeds from {from} on");
    let mut ran = 0;
    for number in 0..seeds {
        if limit.is_some_and(|limit| began.elapsed() >= limit) {
            break;
        }
        ran += 1;
        let seed = from.wrapping_add(number);
        let scenario = scenarios[(number % scenarios.len() as u64) as usize];
        let omission = Omission::default();
        let run = run(scenario, seed, &omission);
        totals.add(&run);
        if let Some(first) = run.violations.first() {
            totals.failed += 1;
            println!(
                "FAILED: {first}; run it again: {}",
                replay_line(scenario, seed, &omission)
            );
            if let Some(directory) = keep {
                std::fs::create_dir_all(directory)
                    .map_err(|error| format!("cannot make {}: {error}", directory.display()))?;
                write(
                    &directory.join(format!("{}-{seed}.ndjson", scenario.name)),
                    &run.history,
                )?;
            }
        }
    }
    let took = began.elapsed().as_secs_f64();
    println!(
        "{ran} seeds in {took:.1} s ({:.0} a minute; {:.0} times real time)",
        f64::from(ran) * 60.0 / took,
        totals.simulated_s / took
    );
    println!(
        "operations: {} answered, {} refused, {} in doubt",
        totals.done, totals.refused, totals.in_doubt
    );
    println!(
        "datagrams: {} sent, {} lost, {} doubled",
        totals.sent, totals.lost, totals.duplicated
    );
    let incidents: Vec<_> = totals
        .incidents
        .iter()
        .map(|(kind, count)| format!("{count} {kind}"))
        .collect();
    println!(
        "incidents: {}; killed at a point: {}",
        incidents.join(", "),
        totals.ambushes
    );
    let points: Vec<_> = totals
        .points
        .iter()
        .map(|(point, (passed, struck))| format!("{point} {struck} of {passed}"))
        .collect();
    if !points.is_empty() {
        println!("struck at points: {}", points.join(", "));
    }
    let judged: Vec<_> = totals
        .judged
        .iter()
        .map(|(property, count)| format!("{property} {count}"))
        .collect();
    println!("judged: {}", judged.join(", "));
    println!("violations: {}", totals.failed);
    Ok(totals.failed == 0)
}

fn replay(
    scenario: &Scenario,
    seed: u64,
    omission: &Omission,
    log: Option<Targets>,
    file: Option<&Path>,
) -> Result<bool, String> {
    let first = logged(log.unwrap_or_default(), || run(scenario, seed, omission));
    let second = run(scenario, seed, omission);
    for (number, incident) in first.plan.incidents.iter().enumerate() {
        let omitted = if omission.incidents.contains(&number) {
            " (left out)"
        } else {
            ""
        };
        println!("incident {number}{omitted}: {incident}");
    }
    for order in &first.orders {
        println!("order {order}");
    }
    println!("trace {:016x}, {} events", first.trace, first.history.events.len());
    if let Some(file) = file {
        write(file, &first.history)?;
    }
    let same = first.trace == second.trace && first.history == second.history;
    if !same {
        println!("NOT THE SAME TWICE: trace {:016x} the second time", second.trace);
    }
    for line in &first.ends {
        println!("{line}");
    }
    for violation in &first.violations {
        println!("FAILED: {violation}");
    }
    Ok(same && first.violations.is_empty())
}

fn shrink_seed(scenario: &Scenario, seed: u64, file: Option<&Path>) -> Result<bool, String> {
    let progress = |omission: &Omission| println!("still fails: {}", replay_line(scenario, seed, omission));
    let Some((omission, run)) = shrink(scenario, seed, progress) else {
        println!("the seed does not fail");
        return Ok(true);
    };
    if let Some(file) = file {
        write(file, &run.history)?;
    }
    for violation in &run.violations {
        println!("FAILED: {violation}");
    }
    println!("{}", replay_line(scenario, seed, &omission));
    Ok(false)
}

fn check_file(file: &Path) -> Result<bool, String> {
    let text = std::fs::read_to_string(file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    let history = History::parse(&text).map_err(|error| format!("{}: {error}", file.display()))?;
    let violations = check::check(&history);
    for violation in &violations {
        println!("FAILED: {violation}");
    }
    println!(
        "{} operations, {} events, violations: {}",
        history.operations().len(),
        history.events.len(),
        violations.len()
    );
    Ok(violations.is_empty())
}

#[cfg(not(feature = "mutants"))]
fn mutants(_: u64, _: u64, _: &[String], _: &[String]) -> Result<bool, String> {
    Err("this build has no bugs planted: build it with `--features mutants`".to_owned())
}

#[cfg(feature = "mutants")]
fn mutants(seeds: u64, from: u64, only: &[String], except: &[String]) -> Result<bool, String> {
    use generation_mutants::mutants::Mutant;
    use generation_sim::mutants::hunt;
    let is_known = |name: &String| Mutant::ALL.iter().any(|mutant| mutant.name() == name);
    if let Some(unknown) = only.iter().chain(except).find(|name| !is_known(name)) {
        let names: Vec<_> = Mutant::ALL.iter().map(|mutant| mutant.name()).collect();
        return Err(format!("there is no bug `{unknown}`; there are {}", names.join(", ")));
    }
    let mut caught = 0;
    let mut all = 0;
    println!("up to {seeds} seeds each from {from}");
    for &mutant in Mutant::ALL {
        let is_in = |names: &[String]| names.iter().any(|name| name == mutant.name());
        if is_in(except) || !(only.is_empty() || is_in(only)) {
            continue;
        }
        all += 1;
        let fate = hunt(mutant, seeds, from);
        let took = fate.took.as_secs_f64();
        for (scenario, seed) in &fate.failing {
            println!("FAILED without a bug too: sim replay {seed} --scenario {scenario}");
        }
        match fate.caught {
            Some(found) => {
                caught += 1;
                println!(
                    "{:24} caught after {} seeds ({took:.1} s) by {} of {} {}: {}",
                    mutant.name(),
                    found.seeds,
                    found.violation.property,
                    found.scenario,
                    found.seed,
                    found.violation.what.lines().next().unwrap_or_default()
                );
            }
            None => println!(
                "{:24} NOT CAUGHT in {seeds} seeds ({took:.1} s):{}",
                mutant.name(),
                mutant.about()
            ),
        }
    }
    println!("caught: {caught} of {all}");
    Ok(caught == all)
}

fn write(file: &Path, history: &History) -> Result<(), String> {
    std::fs::write(file, history.to_text()).map_err(|error| format!("cannot write {}: {error}", file.display()))
}
