//! Command line of the latency harness; see the library for how it measures.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use generation_bench::cli::{
    self, CanonicalArgs, Cli, ClosedArgs, Command, CompareArgs, FloorArgs, OutputArgs, RelayArgs, RunArgs, Scenario,
    SweepArgs,
};
use generation_bench::compare::{self, CompareSettings, Comparison, Observer, Row, RowResult};
use generation_bench::endpoint::{connector, loader};
use generation_bench::engine::{Mode, Progress, RunContext, RunSettings, run};
use generation_bench::peers::{DevSettings, Durability, Kind, Server, generation_program};
use generation_bench::relay::Relay;
use generation_bench::report::diff::{Diff, Limit, read_side};
use generation_bench::report::{FORMAT, Report, hdr_log, html, summary, table};
use generation_bench::result::{RunResult, Verdict};
use generation_bench::scenario::{self, ScenarioSettings, Watch};
use generation_bench::schedule::Arrival;
use generation_bench::sweep::{SweepContext, SweepSettings, conclusion, sweep};
use generation_bench::system::{self, Environment, Probe, ProcessProbe, RelayedProbe};
use generation_bench::target::reconnect::Recovery;
use generation_bench::target::{Connector, TargetError, resolve};
use generation_bench::threshold::Threshold;
use generation_bench::workload::{CommandTemplate, KeyDistribution, Mix, WorkloadSpec};
use generation_bench::{BenchError, console, errln, floor, out, outln};
use indicatif::{ProgressBar, ProgressStyle};

#[global_allocator]
static ALLOCATOR: generation_allocator::Allocator = generation_allocator::Allocator;

fn main() -> ExitCode {
    let cli = Cli::parse();
    system::allow_more_files();
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
        // The first signal ends the run and prints what was measured; the second ends the program.
        let armed = signal_hook::flag::register_conditional_shutdown(signal, 130, Arc::clone(&stop))
            .and_then(|_| signal_hook::flag::register(signal, Arc::clone(&stop)));
        if let Err(error) = armed {
            errln!("cannot install signal handlers: {error}");
        }
    }
    let outcome = match cli.command {
        None => canonical(&CanonicalArgs::default(), &stop),
        Some(Command::Canonical(args)) => canonical(&args, &stop),
        Some(Command::Run(args)) => run_one(&args, &stop),
        Some(Command::Compare(args)) => compare_all(&args, &stop),
        Some(Command::Sweep(args)) => sweep_rates(&args, &stop),
        Some(Command::Relay(args)) => relay(&args, &stop),
        Some(Command::Floor(args)) => measure_floor(&args),
        Some(Command::Diff {
            before,
            after,
            fail_if_worse,
        }) => diff(&before, &after, &fail_if_worse),
        Some(Command::Report { json, html }) => show(&json, html.as_deref()),
        Some(Command::Summary { reports, chart }) => summarise(&reports, chart.as_deref()),
        Some(Command::Curves { reports, title }) => draw_curves(&reports, &title),
    };
    match outcome {
        Ok(code) => console::exit_code(code),
        Err(error) => {
            errln!("error: {error}");
            ExitCode::from(match error {
                BenchError::Target(
                    TargetError::Unsupported { .. } | TargetError::Settings(_) | TargetError::Certificate { .. },
                ) => 2,
                BenchError::Target(_) | BenchError::Peer(_) | BenchError::Load(_) => 5,
                BenchError::Stopped(_) => INTERRUPTED,
                _ => 2,
            })
        }
    }
}

/// Returns the reader of the server's CPU time, if its processes are named.
fn probe(args: &cli::TargetArgs) -> Option<Box<dyn Probe>> {
    let server = ProcessProbe {
        pids: args.server_pid.clone(),
    };
    match args.relay_pid {
        _ if server.pids.is_empty() => None,
        Some(relay_pid) => Some(Box::new(RelayedProbe { server, relay_pid })),
        None => Some(Box::new(server)),
    }
}

/// Exit code of what a signal has ended, as shells have it.
const INTERRUPTED: u8 = 130;
/// Exit code of a valid run that did not meet a threshold.
const THRESHOLD_MISSED: u8 = 3;

/// What goes on: one line that changes on a terminal, else a line now and then.
struct Screen {
    bar: ProgressBar,
    step: String,
    /// When the next line may come, where lines stay.
    next_line: Option<Instant>,
}

/// Time between two lines that stay.
const BETWEEN_LINES: Duration = Duration::from_secs(5);

impl Screen {
    fn new(quiet: bool) -> Self {
        let terminal = std::io::stderr().is_terminal();
        let bar = if quiet || !terminal {
            ProgressBar::hidden()
        } else {
            let bar = ProgressBar::new_spinner();
            if let Ok(style) = ProgressStyle::with_template("{spinner} {elapsed} {msg}") {
                bar.set_style(style);
            }
            bar
        };
        Self {
            bar,
            step: String::new(),
            next_line: (!quiet && !terminal).then(Instant::now),
        }
    }

    fn show(&mut self, text: String) {
        if let Some(next) = &mut self.next_line {
            let now = Instant::now();
            if now >= *next {
                *next = now + BETWEEN_LINES;
                errln!("{text}");
            }
            return;
        }
        self.bar.set_message(text);
        self.bar.tick();
    }
}

impl Observer for Screen {
    fn step(&mut self, text: &str) {
        text.clone_into(&mut self.step);
        self.show(text.to_owned());
    }

    fn progress(&mut self, progress: Progress) {
        let done = match progress.planned_operations {
            Some(planned) => format!("{:.0} %  ", progress.operations as f64 / planned.max(1) as f64 * 100.0),
            None if progress.planned_s < 5.0 => String::new(),
            None => format!("{:.0}/{:.0} s  ", progress.elapsed_s, progress.planned_s),
        };
        self.show(format!(
            "{}  {done}{} ops/s  p99 {}  errors {}",
            self.step,
            table::short(progress.rate_per_s),
            table::time(progress.p99_us),
            progress.failed,
        ));
    }

    fn row(&mut self, comparison: &Comparison, row: &RowResult) {
        self.bar.suspend(|| outln!("{}", table::row(comparison, row)));
    }
}

/// Returns the workload with its trace, checked together with the thresholds on it.
fn workload(
    args: &cli::WorkloadArgs,
    thresholds: &[Threshold],
    screen: &mut Screen,
) -> Result<WorkloadSpec, BenchError> {
    let spec = args.spec().map_err(BenchError::Settings)?;
    if let Some(path) = &spec.trace {
        screen.step(&format!("reading {}", path.display()));
    }
    let spec = spec.read_trace(system::available_memory_bytes)?;
    for threshold in thresholds {
        threshold
            .validate(&spec)
            .map_err(|message| BenchError::Settings(format!("--require {message}")))?;
    }
    Ok(spec)
}

/// Loads what the workload reads: strings for a mix, and what `commands` write.
fn prepare(
    connector: &dyn Connector,
    commands: &[CommandTemplate],
    spec: &WorkloadSpec,
    settings: &RunSettings,
    stop: &AtomicBool,
    screen: &mut Screen,
) -> Result<(), BenchError> {
    connector.check(spec)?;
    let loading = format!("loading {} keys", spec.keys);
    let strings = spec.commands.is_empty().then_some(None);
    for command in strings.into_iter().chain(commands.iter().map(Some)) {
        screen.step(&loading);
        let mut progress = |progress| screen.progress(progress);
        compare::load_with(command, connector, spec, &settings.client_cpus, stop, &mut progress)?;
    }
    if stop.load(Ordering::Relaxed) {
        return Err(BenchError::Stopped(loading));
    }
    Ok(())
}

fn run_one(args: &RunArgs, stop: &AtomicBool) -> Result<ExitCode, BenchError> {
    let environment = Environment::capture();
    let mut settings = args.load.settings(&args.closed);
    let connector: Arc<dyn Connector> = connector(&args.target)?.into();
    settings.validate().map_err(BenchError::Settings)?;
    let mut screen = Screen::new(args.output.quiet);
    let spec = workload(&args.workload, &args.require, &mut screen)?;
    if args.closed.once {
        settings.operations = spec.trace_summary.as_ref().map(|trace| trace.accesses);
        (settings.warmup, settings.duration) = (Duration::ZERO, Duration::from_hours(24));
    }
    if !args.no_load && !spec.refill {
        let commands = args.workload.load_commands().map_err(BenchError::Settings)?;
        prepare(&*loader(&args.target)?, &commands, &spec, &settings, stop, &mut screen)?;
    }
    let probe = probe(&args.target);
    let recovery = (!args.reconnect_for.is_zero()).then(|| Recovery::new(Arc::clone(&connector), args.reconnect_for));
    let mut result = measure(
        &*connector,
        &spec,
        &settings,
        probe.as_deref(),
        recovery.as_ref(),
        stop,
        &mut screen,
    )?;
    apply(&args.require, &mut result);
    out!("{}", table::machine(&environment));
    let code = exit_code(&result);
    write_report(
        &Report::Runs {
            format: FORMAT,
            environment: Box::new(environment),
            runs: vec![result],
        },
        &args.output,
    )?;
    Ok(code)
}

fn measure(
    connector: &dyn Connector,
    spec: &WorkloadSpec,
    settings: &RunSettings,
    probe: Option<&dyn Probe>,
    recovery: Option<&Recovery>,
    stop: &AtomicBool,
    screen: &mut Screen,
) -> Result<RunResult, BenchError> {
    screen.step(&connector.name());
    let mut progress = |progress| screen.progress(progress);
    let context = RunContext {
        probe,
        recovery,
        ..RunContext::plain(stop, &mut progress)
    };
    let result = run(connector, spec, settings, context)?;
    screen.bar.finish_and_clear();
    out!("{}", table::run(&result));
    Ok(result)
}

/// Adds the outcomes of thresholds to a result, and prints them.
fn apply(thresholds: &[Threshold], result: &mut RunResult) {
    result.thresholds = thresholds.iter().map(|threshold| threshold.check(result)).collect();
    out!("{}", table::thresholds(result));
}

fn misses_threshold(result: &RunResult) -> bool {
    result.thresholds.iter().any(|checked| !checked.met)
}

fn exit_code(result: &RunResult) -> ExitCode {
    ExitCode::from(if result.error.is_some() {
        5
    } else if result.interrupted {
        INTERRUPTED
    } else if result.valid && misses_threshold(result) {
        THRESHOLD_MISSED
    } else {
        u8::from(!result.valid)
    })
}

fn write_report(report: &Report, output: &OutputArgs) -> Result<(), BenchError> {
    if let Some(path) = &output.json {
        report.write(path)?;
    }
    if let Some(path) = &output.hdr_log {
        hdr_log::write(path, report)?;
    }
    if let Some(path) = &output.report {
        write_page(report, path)?;
    }
    Ok(())
}

fn write_page(report: &Report, path: &Path) -> Result<(), BenchError> {
    let failed = |message: String| BenchError::Report {
        path: path.display().to_string(),
        message,
    };
    let page = html::render(report).map_err(failed)?;
    std::fs::write(path, page).map_err(|error| failed(error.to_string()))
}

fn show(json: &Path, html: Option<&Path>) -> Result<ExitCode, BenchError> {
    let report = Report::read(json)?;
    if let Some(path) = html {
        return write_page(&report, path).map(|()| ExitCode::SUCCESS);
    }
    out!("{}", table::report(&report));
    Ok(ExitCode::SUCCESS)
}

fn summarise(reports: &[PathBuf], chart: Option<&Path>) -> Result<ExitCode, BenchError> {
    let read = |path: &PathBuf| match Report::read(path)? {
        Report::Comparison { comparison, .. } => {
            let label = path.file_stem().unwrap_or_default().to_string_lossy();
            Ok((label.into_owned(), *comparison))
        }
        Report::Runs { .. } => Err(BenchError::Settings(format!(
            "{} has no rows: pass reports of `compare`",
            path.display()
        ))),
    };
    let comparisons = reports.iter().map(read).collect::<Result<Vec<_>, _>>()?;
    if let Some(path) = chart {
        let svg = summary::chart(&comparisons);
        let written = svg.and_then(|svg| std::fs::write(path, svg).map_err(|error| error.to_string()));
        written.map_err(|message| BenchError::Report {
            path: path.display().to_string(),
            message,
        })?;
    }
    out!("{}", summary::markdown(&comparisons));
    Ok(ExitCode::SUCCESS)
}

fn draw_curves(reports: &[PathBuf], title: &str) -> Result<ExitCode, BenchError> {
    let read = |path: &PathBuf| {
        let label = path.file_stem().unwrap_or_default().to_string_lossy();
        Report::read(path).map(|report| (label.into_owned(), report))
    };
    let sweeps = reports.iter().map(read).collect::<Result<Vec<_>, _>>()?;
    out!("{}", html::sweeps::draw(&sweeps, title).map_err(BenchError::Settings)?);
    Ok(ExitCode::SUCCESS)
}

fn diff(before: &Path, after: &Path, limits: &[Limit]) -> Result<ExitCode, BenchError> {
    let diff = Diff::new(&read_side(before)?, &read_side(after)?).map_err(BenchError::Settings)?;
    out!("{diff}");
    let mut code = ExitCode::SUCCESS;
    for limit in limits {
        if let Some(breach) = diff.breach(limit) {
            outln!("limit NOT MET: {limit} ({breach})");
            code = ExitCode::from(THRESHOLD_MISSED);
        } else {
            outln!("limit met: {limit}");
            if let Some(doubt) = diff.doubt(limit) {
                outln!("warning: {doubt}");
            }
        }
    }
    Ok(code)
}

fn canonical(args: &CanonicalArgs, stop: &AtomicBool) -> Result<ExitCode, BenchError> {
    let mut environment = Environment::capture();
    let (server_cpus, client_cpus) = disjoint_cpus(&[], &[]);
    let spec = WorkloadSpec {
        mix: "get=90,put=10".parse::<Mix>().map_err(BenchError::Settings)?,
        distribution: KeyDistribution::Zipf { theta: 0.99 },
        ..WorkloadSpec::default()
    };
    let settings = RunSettings {
        mode: Mode::Open {
            rate_per_s: 20_000.0,
            arrival: Arrival::Poisson,
        },
        spin: !client_cpus.is_empty(),
        client_cpus,
        ..RunSettings::default()
    };
    let mut screen = Screen::new(args.output.quiet);
    screen.step("starting generation");
    let server = Server::start_generation(&DevSettings {
        name: "generation".to_owned(),
        program: generation_program(args.generation_bin.as_deref())?,
        nodes: 1,
        memory_mib: 1_024,
        cpus: server_cpus,
        // As a user gets it, on the disk that a user has.
        durability: None,
        files: Some(std::env::temp_dir()),
        arguments: Vec::new(),
    })?;
    server.describe(&mut environment);
    prepare(server.connector(), &[], &spec, &settings, stop, &mut screen)?;
    let result = measure(
        server.connector(),
        &spec,
        &settings,
        Some(server.probe()),
        None,
        stop,
        &mut screen,
    )?;
    out!("{}", table::machine(&environment));
    let code = exit_code(&result);
    write_report(
        &Report::Runs {
            format: FORMAT,
            environment: Box::new(environment),
            runs: vec![result],
        },
        &args.output,
    )?;
    Ok(code)
}

fn print_step(search: &SweepSettings, result: &RunResult, verdict: Verdict) {
    let Mode::Open { rate_per_s, .. } = result.settings.mode else {
        return;
    };
    let word = match verdict {
        Verdict::Good => "good",
        Verdict::Bad if result.failed() > 0 => "operations failed",
        Verdict::Bad => "over the bound",
        Verdict::GeneratorTooSlow => "the generator fell behind",
    };
    outln!(
        "{}{:>10}/s for {:>5.1} s  {:>8} successes/s  p50 {:>10}  p{} {:>10}  {word}",
        table::failures(result),
        table::short(rate_per_s),
        result.measured_s,
        table::short(result.rate_per_s),
        table::time(result.latency_us(0.5)),
        search.percentile,
        table::time(search.latency_us(result))
    );
}

fn sweep_rates(args: &SweepArgs, stop: &AtomicBool) -> Result<ExitCode, BenchError> {
    let environment = Environment::capture();
    let settings = args.load.settings(&ClosedArgs::default());
    let connector = connector(&args.target)?;
    settings.validate().map_err(BenchError::Settings)?;
    let mut screen = Screen::new(args.output.quiet);
    let spec = workload(&args.workload, &args.require, &mut screen)?;
    let search = SweepSettings {
        start_per_s: args.load.rate,
        max_per_s: args.max_rate.clamp(1.0, 1e9),
        min_per_s: SweepSettings::lowest(settings.duration.as_secs_f64(), args.percentile),
        percentile: args.percentile,
        bound_us: args.bound.as_secs_f64() * 1e6,
        precision: (args.precision / 100.0).clamp(0.001, 1.0),
        arrival: args.load.arrival,
        past_saturation: args.past_saturation,
    };
    if !args.no_load && !spec.refill {
        let commands = args.workload.load_commands().map_err(BenchError::Settings)?;
        prepare(&*loader(&args.target)?, &commands, &spec, &settings, stop, &mut screen)?;
    }
    screen.step(&connector.name());
    let bar = screen.bar.clone();
    let each = |result: &RunResult, verdict| bar.suspend(|| print_step(&search, result, verdict));
    let probe = probe(&args.target);
    let context = SweepContext {
        stop,
        probe: probe.as_deref(),
        progress: &mut |progress| screen.progress(progress),
    };
    let mut found = sweep(&*connector, &spec, &settings, &search, context, each)?;
    screen.bar.finish_and_clear();
    let bound = table::time(search.bound_us);
    let lost = found.runs.iter().find_map(|run| run.error.clone());
    if let Some(error) = &lost {
        outln!("*** ENDED EARLY: {error} ***");
    } else {
        let knee = found.knee_per_s.map(table::short);
        outln!(
            "{}",
            conclusion(
                &connector.name(),
                search.percentile,
                &bound,
                knee.as_deref(),
                found.limit
            )
        );
    }
    if let Some(knee) = found.knee_mut() {
        apply(&args.require, knee);
    }
    let missed = found.runs.iter().any(misses_threshold);
    out!("{}", table::machine(&environment));
    write_report(
        &Report::Runs {
            format: FORMAT,
            environment: Box::new(environment),
            runs: found.runs,
        },
        &args.output,
    )?;
    Ok(ExitCode::from(if lost.is_some() {
        5
    } else if stop.load(Ordering::Relaxed) {
        INTERRUPTED
    } else if missed {
        THRESHOLD_MISSED
    } else {
        u8::from(found.knee_per_s.is_none())
    }))
}

fn cannot(action: impl Into<String>) -> impl FnOnce(std::io::Error) -> BenchError {
    |source| BenchError::System {
        action: action.into(),
        source,
    }
}

fn relay(args: &RelayArgs, stop: &AtomicBool) -> Result<ExitCode, BenchError> {
    let relay = Relay::new(&args.hosts, args.round_trip).map_err(cannot("create TUN devices, which needs root"))?;
    if !relay.batches_udp() {
        errln!("warning: before Linux 6.2 each UDP datagram passes singly, which makes QUIC cost more than TCP");
    }
    outln!("relaying between {} hosts", args.hosts.len());
    relay.run(stop).map_err(cannot("pass packets"))?;
    Ok(ExitCode::SUCCESS)
}

fn measure_floor(args: &FloorArgs) -> Result<ExitCode, BenchError> {
    let round_trip = floor::round_trip(resolve(&args.peer)?).map_err(cannot(format!("reach {}", args.peer)))?;
    let sync = floor::sync(&args.files, args.value_size);
    let sync = sync.map_err(cannot(format!("sync a file in {}", args.files.display())))?;
    let round_trip_us = round_trip.as_micros();
    let sync_us = sync.as_micros();
    outln!(r#"{{"round_trip_us":{round_trip_us},"sync_us":{sync_us}}}"#);
    Ok(ExitCode::SUCCESS)
}

/// CPUs of servers and client: as given, else the first and the last that the other side has not; not pinned where there is one alone.
fn disjoint_cpus(servers: &[usize], client: &[usize]) -> (Vec<usize>, Vec<usize>) {
    let cpus = system::allowed_cpus();
    if cpus.len() < 2 {
        return (servers.to_vec(), client.to_vec());
    }
    let free = |others: &[usize]| -> Vec<usize> { cpus.iter().copied().filter(|cpu| !others.contains(cpu)).collect() };
    let servers = match servers {
        [] => free(client).into_iter().take(1).collect(),
        given => given.to_vec(),
    };
    let client = match client {
        [] => free(&servers).into_iter().next_back().into_iter().collect(),
        given => given.to_vec(),
    };
    (servers, client)
}

/// The kinds of peers that a comparison measures, each once.
fn peers(args: &CompareArgs) -> Vec<Kind> {
    let named = if args.peers.is_empty() && args.resp {
        match args.scenario {
            Scenario::Replicated => vec![Kind::ValkeyPrimary, Kind::ValkeySync],
            _ => vec![Kind::Valkey],
        }
    } else if args.peers.is_empty() {
        let mut usual = args.scenario.default_peers();
        if args.without_generation {
            usual.retain(|kind| kind.durability().is_none());
        }
        usual
    } else {
        args.peers.clone()
    };
    let mut kinds: Vec<Kind> = Vec::new();
    for kind in named
        .iter()
        .flat_map(|kind| kind.variants(matches!(args.scenario, Scenario::Single | Scenario::Cache)))
    {
        if !kinds.contains(&kind) {
            kinds.push(kind);
        }
    }
    kinds
}

fn start_generation(
    args: &CompareArgs,
    name: &str,
    durability: Durability,
    variant: &str,
    cpus: &[usize],
) -> Result<Server, BenchError> {
    let settings = DevSettings {
        name: name.to_owned(),
        program: generation_program(args.generation_bin.as_deref())?,
        nodes: args.scenario.nodes(),
        memory_mib: args.memory,
        cpus: cpus.to_vec(),
        durability: Some(durability),
        files: match args.scenario {
            // A restart reads a disk.
            Scenario::Restart => Some(args.files.clone().unwrap_or_else(std::env::temp_dir)),
            _ => args.files.clone(),
        },
        arguments: args
            .generation_args
            .iter()
            .cloned()
            .chain(variant.split_whitespace().map(str::to_owned))
            .collect(),
    };
    Ok(Server::start_generation_with(&settings, args.reads)?)
}

fn usual_durability(args: &CompareArgs) -> Durability {
    args.durability.unwrap_or(args.scenario.default_durability())
}

/// Starts the baseline, its variants and the peers, in that order.
fn start_all(
    args: &CompareArgs,
    kinds: &[Kind],
    cpus: &[usize],
    screen: &mut Screen,
) -> Result<Vec<Server>, BenchError> {
    let mut servers = Vec::new();
    if !args.without_generation {
        screen.step("starting generation");
        servers.push(start(args, None, cpus)?);
    }
    for variant in &args.variant {
        let name = format!("generation[{variant}]");
        screen.step(&format!("starting {name}"));
        servers.push(start_generation(args, &name, usual_durability(args), variant, cpus)?);
    }
    for kind in kinds {
        screen.step(&format!("starting {}", kind.name()));
        servers.push(start(args, Some(*kind), cpus)?);
    }
    if args.resp {
        for server in &mut servers {
            server.use_resp(args.rate_limit)?;
        }
    }
    Ok(servers)
}

/// Starts one server of a comparison (`None`: generation, the baseline).
fn start(args: &CompareArgs, kind: Option<Kind>, cpus: &[usize]) -> Result<Server, BenchError> {
    let files = args.files.as_deref();
    let Some(kind) = kind else {
        return start_generation(args, "generation", usual_durability(args), "", cpus);
    };
    Ok(match kind.durability() {
        Some(durability) => start_generation(args, kind.name(), durability, "", cpus)?,
        None if args.scenario == Scenario::Cache => Server::start_unreplicated(kind, cpus, args.memory)?,
        None if args.scenario.nodes() > 1 => Server::start_replicated(kind, cpus, files)?,
        None => Server::start(kind, cpus, args.memory, files)?,
    })
}

fn compare_all(args: &CompareArgs, stop: &AtomicBool) -> Result<ExitCode, BenchError> {
    let workload = WorkloadSpec {
        keys: args.keys,
        value_size: args.value_size.clone(),
        distribution: args.distribution.clone(),
        mix: args.mix,
        ..WorkloadSpec::default()
    };
    workload.validate()?;
    if args.resp && !matches!(args.scenario, Scenario::Single | Scenario::Replicated) {
        let message = "--resp needs the scenario single or replicated";
        return Err(BenchError::Settings(message.to_owned()));
    }
    let kinds = peers(args);
    Kind::check_installed(&kinds)?;
    if matches!(
        args.scenario,
        Scenario::Snapshot | Scenario::Failover | Scenario::Restart
    ) {
        if !args.variant.is_empty() {
            let message = "--variant needs the scenario single, footprint, replicated or cache";
            return Err(BenchError::Settings(message.to_owned()));
        }
        return act_all(args, &workload, &kinds, stop);
    }
    let environment = Environment::capture();
    let (server_cpus, client_cpus) = disjoint_cpus(&args.server_cpus, &args.client_cpus);
    let rows = match args.scenario {
        Scenario::Footprint => Vec::new(),
        _ if !args.rows.is_empty() => args.rows.clone(),
        Scenario::Replicated => Row::REPLICATED.to_vec(),
        Scenario::Cache => Row::CACHE.to_vec(),
        _ => Row::SINGLE.to_vec(),
    };
    let rounds = args.rounds.max(1);
    let settings = CompareSettings {
        rows,
        rounds,
        duration: cli::seconds(args.seconds.unwrap_or(args.scenario.default_seconds()) / rounds as f64),
        warmup: cli::seconds(args.warmup),
        workload,
        client_cpus,
        server_cpus: server_cpus.clone(),
        read_back: args.scenario == Scenario::Footprint,
        rate_per_s: args.rate,
        variants: args.variant.clone(),
    };
    let mut screen = Screen::new(args.output.quiet);
    let servers = start_all(args, &kinds, &server_cpus, &mut screen)?;
    let runs = settings.runs(servers.len());
    if runs > 0 && !args.output.quiet {
        let seconds = settings.time_of(runs).as_secs();
        screen.bar.suspend(|| {
            errln!(
                "{} rows x {} rounds x {} servers, plus warm-up and A/A runs: {runs} runs, about {} min {} s plus loading",
                settings.rows.len(),
                settings.rounds,
                servers.len(),
                seconds / 60,
                seconds % 60
            );
        });
    }
    let comparison = compare::compare(&servers, settings, environment, stop, &mut screen);
    screen.bar.finish_and_clear();
    out!("{}", table::comparison(&comparison));
    let code = match &comparison {
        Comparison { error: Some(_), .. } => 5,
        Comparison { interrupted: true, .. } => INTERRUPTED,
        Comparison { rows, servers, .. } => {
            let is_whole = |row: &RowResult| (0..=servers.len()).all(|index| row.is_whole(index));
            u8::from(!rows.iter().all(is_whole))
        }
    };
    write_report(
        &Report::Comparison {
            format: FORMAT,
            comparison: Box::new(comparison),
        },
        &args.output,
    )?;
    Ok(ExitCode::from(code))
}

/// The scenarios in which something happens to the server: one server after the other, each alone on the machine.
fn act_all(
    args: &CompareArgs,
    workload: &WorkloadSpec,
    kinds: &[Kind],
    stop: &AtomicBool,
) -> Result<ExitCode, BenchError> {
    let mut environment = Environment::capture();
    let (server_cpus, client_cpus) = disjoint_cpus(&args.server_cpus, &args.client_cpus);
    let settings = ScenarioSettings {
        workload: workload.clone(),
        rate_per_s: args.rate.unwrap_or(args.scenario.default_rate()),
        connections: 8,
        duration: cli::seconds(args.seconds.unwrap_or(args.scenario.default_seconds())),
        warmup: cli::seconds(args.warmup),
        client_cpus,
    };
    let mut screen = Screen::new(args.output.quiet);
    let generation = (!args.without_generation).then_some(None);
    let mut runs = Vec::new();
    let mut failed = None;
    for kind in generation.into_iter().chain(kinds.iter().copied().map(Some)) {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        match act(args, kind, &server_cpus, &settings, &mut environment, stop, &mut screen) {
            Ok(result) => {
                if args.scenario == Scenario::Restart {
                    out!("{}", table::verdict(&result));
                } else {
                    screen.bar.suspend(|| outln!("{}", table::run(&result)));
                }
                runs.push(result);
            }
            // The servers before it are worth a report all the same.
            Err(error) => {
                failed = Some(error);
                break;
            }
        }
    }
    screen.bar.finish_and_clear();
    if !runs.is_empty() {
        out!("{}{}", table::findings(&runs), table::machine(&environment));
        let report = Report::Runs {
            format: FORMAT,
            environment: Box::new(environment),
            runs: runs.clone(),
        };
        write_report(&report, &args.output)?;
    }
    match failed {
        Some(error) => Err(error),
        None => Ok(runs
            .iter()
            .map(exit_code)
            .find(|code| *code != ExitCode::SUCCESS)
            .unwrap_or(ExitCode::SUCCESS)),
    }
}

/// Starts one server (`None`: generation) and lets the scenario happen to it.
fn act(
    args: &CompareArgs,
    kind: Option<Kind>,
    cpus: &[usize],
    settings: &ScenarioSettings,
    environment: &mut Environment,
    stop: &AtomicBool,
    screen: &mut Screen,
) -> Result<RunResult, BenchError> {
    screen.step(&format!("starting {}", kind.map_or("generation", Kind::name)));
    let mut server = start(args, kind, cpus)?;
    server.describe(environment);
    if args.scenario == Scenario::Snapshot {
        server.can_snapshot()?;
        screen.step(&format!(
            "loading {} keys into {}",
            settings.workload.keys,
            server.name()
        ));
        let mut progress = |progress| screen.progress(progress);
        compare::load_keys(
            server.connector(),
            &settings.workload,
            &settings.client_cpus,
            stop,
            &mut progress,
        )?;
    }
    screen.step(server.name());
    let mut progress = |progress| screen.progress(progress);
    let mut watch = Watch {
        stop,
        progress: &mut progress,
    };
    match args.scenario {
        Scenario::Snapshot => scenario::snapshot(&server, settings, &mut watch),
        Scenario::Restart => scenario::restart(&mut server, settings, args.rounds, &mut watch),
        _ => scenario::failover(&server, settings, &mut watch),
    }
}
