//! The command line: what is asked, translated into the library's settings.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::ArgPredicate;
use clap::{Args, Parser, Subcommand};

use crate::compare::Row;
use crate::engine::{Mode, Part, RunSettings};
use crate::floor::MAX_WRITE_BYTES;
use crate::peers::{Durability, Kind, Reads};
use crate::report::diff::Limit;
use crate::schedule::{Arrival, LatenessLimit};
use crate::target::options::ReadLevel;
use crate::threshold::Threshold;
use crate::workload::{
    CommandTemplate, KeyDistribution, Mix, Preset, SizeDistribution, TraceColumn, TraceFormat, WorkloadSpec,
};

const EXAMPLES: &str = "Examples:
  generation-bench                                              the canonical workload against a temporary node
  generation-bench compare --peers redis,memcached --seconds 3  compare with peers that it starts
  generation-bench compare --scenario snapshot --peers redis    tail latency during a snapshot
  generation-bench compare --scenario failover --peers etcd     availability when a node is killed
  generation-bench run --target redis --rate 20000 --report out.html
  generation-bench run --target generation --closed --connections 50 --depth 64 --mix get
  generation-bench run --trace web.trace.xz --trace-format u32be --refill --mix get --closed --once
  generation-bench sweep --target memcached --addr 127.0.0.1:11211 --bound 1ms
  generation-bench diff before.json after.json

To learn how much memory a trace needs, without a server, use generation-cluster-load size.

Exit codes: 0 ok, 1 the run is invalid or a comparison has failures, 2 usage, 3 a threshold was not met,
5 a server was unreachable, did not start or was lost and did not come back.";

const RUN_EXAMPLES: &str = "Examples:
  20,000 operations per second, regardless of replies (open loop):
    generation-bench run --target redis --rate 20000
  The equivalent of redis-benchmark -c 50 -P 16 (closed loop):
    generation-bench run --target redis --closed --connections 50 --depth 16 --mix get
  Your own commands, as a check in CI:
    generation-bench run --target redis://localhost/1 --command '9:HGET u:__key__ f' --command 'HSET u:__key__ f __data__' --require 'p99<5ms'
  The hit ratio of a small, initially empty cache on a trace:
    generation-bench run --target memcached --trace web.trace.xz --trace-format u32be --mix get --refill --closed --once

Latency is measured from an operation's scheduled send time, service time from its actual send time. The difference is queueing.";

const COMPARE_EXAMPLES: &str = "Examples:
  Reads and writes at several pipeline depths, against Redis and memcached, plaintext and TLS:
    generation-bench compare --peers redis,memcached --json out.json --report out.html
  Two rows, with higher precision:
    generation-bench compare --peers redis --rows get:50x16,put:1x1 --seconds 12 --rounds 6
  Tail latency during a snapshot, and availability during a node failure:
    generation-bench compare --scenario snapshot
    generation-bench compare --scenario failover --peers etcd,redis
  Restart time of a node with a gigabyte on disk:
    generation-bench compare --scenario restart --keys 4500000 --files /var/tmp

2.10 [1.95-2.20] means that Generation is 2.1 times better in the median round, 1.95 times in the worst and 2.2 times in the best.
A/A is the difference between two runs of the same server. A ratio marked ~ is within that noise.";

const SWEEP_EXAMPLES: &str = "Examples:
  generation-bench sweep --target redis --bound 1ms --seconds 3 --report knee.html
  generation-bench sweep --target generation --mix get --rate 100000 --precision 2
  generation-bench sweep --target redis --percentile 99 --bound 10ms --wait-for-replica";

const DIFF_EXAMPLES: &str = "Examples:
  The figures of two runs, side by side:
    generation-bench diff before.json after.json
  A check in CI, with at least three reports in each directory:
    generation-bench diff before after --fail-if-worse p50=10% --fail-if-worse get.p99=25%

A figure is better or worse only if both sides did the same work, and it differs by more than the noise of their repeated runs.";

const RELAY_EXAMPLES: &str = "Example, with a network namespace for each host:
  generation-bench relay --round-trip 1ms 192.0.2.1 192.0.2.2 &
  ip link set relay-1 netns one up && ip -n one address add 192.0.2.1/24 dev relay-1
  ip link set relay-2 netns two up && ip -n two address add 192.0.2.2/24 dev relay-2";

/// Latency benchmark of Generation and its peers.
///
/// Latency is measured from each operation's scheduled send time (open loop), so a stalled server cannot hide
/// its stall. A run in which the generator itself fell behind is marked invalid.
#[derive(Debug, Parser)]
#[command(name = "generation-bench", version, about, long_about, max_term_width = 120, after_help = EXAMPLES)]
pub struct Cli {
    /// The command; without one, the canonical workload runs against a temporary node.
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run one workload against one running server.
    #[command(after_help = RUN_EXAMPLES)]
    Run(RunArgs),
    /// Start servers and measure them in alternating rounds.
    #[command(after_help = COMPARE_EXAMPLES)]
    Compare(CompareArgs),
    /// Find the highest rate at which a percentile of latency stays under a bound.
    #[command(after_help = SWEEP_EXAMPLES)]
    Sweep(SweepArgs),
    /// Run the canonical workload (the default): 90 % reads, 10 % writes, zipf, 20,000/s.
    Canonical(CanonicalArgs),
    /// Connect hosts through TUN devices, with a delay. Needs root.
    #[command(after_help = RELAY_EXAMPLES)]
    Relay(RelayArgs),
    /// Measure the median round trip to a host and the median sync of a disk, and print them as JSON.
    Floor(FloorArgs),
    /// Show what changed between two JSON reports, or two directories of repeated ones.
    #[command(after_help = DIFF_EXAMPLES)]
    Diff {
        /// The earlier report, or a directory of them.
        before: PathBuf,
        /// The later report, or a directory of them.
        after: PathBuf,
        /// Exit with 3 if a figure is worse beyond the noise and by more than this, or has no verdict: 10%, rate=5%, cpu=5% or
        /// get.p99=20%. Repeatable
        #[arg(long, value_name = "LIMIT")]
        fail_if_worse: Vec<Limit>,
    },
    /// Print a JSON report as tables, or render it as HTML.
    Report {
        /// The report.
        json: PathBuf,
        /// Write an HTML page [default: tables on standard output].
        html: Option<PathBuf>,
    },
    /// Print the CPU times, latencies, ratios and counts of several comparisons as Markdown. A file's name labels its rows.
    Summary {
        /// JSON reports of `compare`.
        #[arg(required = true)]
        reports: Vec<PathBuf>,
        /// Draw the ratios of the CPU times into this SVG file
        #[arg(long, value_name = "FILE")]
        chart: Option<PathBuf>,
    },
    /// Draw the median and the p99 of several sweeps against the offered load, as SVG on standard output. A file's name labels its curve.
    Curves {
        /// JSON reports of `sweep`, at most seven.
        #[arg(required = true, num_args = 1..=7)]
        reports: Vec<PathBuf>,
        /// Title of the chart.
        #[arg(long, value_name = "TEXT", default_value = "Latency against the offered load")]
        title: String,
    },
}

/// Kind of a running server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum TargetKind {
    /// Redis or Valkey.
    Redis,
    /// Memcached.
    Memcached,
    /// Generation, found through --config.
    Generation,
    /// The same through the Rust client library, with a task for each request.
    GenerationClient,
    /// etcd.
    Etcd,
    /// Generation's HTTP API, which only a URL selects.
    #[value(skip)]
    Http,
}

impl TargetKind {
    /// Where such a server listens if nobody says otherwise.
    pub(crate) const fn default_addr(self) -> &'static str {
        match self {
            Self::Redis => "127.0.0.1:6379",
            Self::Memcached => "127.0.0.1:11211",
            Self::Generation | Self::GenerationClient | Self::Http => "127.0.0.1:7400",
            Self::Etcd => "127.0.0.1:2379",
        }
    }
}

/// Which server, and how to reach it.
#[derive(Clone, Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
#[command(next_help_heading = "Server")]
pub struct TargetArgs {
    /// A kind of server (redis, memcached, generation, generation-client, etcd), or a URL:
    /// `redis[s]://[USER:PASSWORD@]HOST[:PORT][/DATABASE]`, or `http[s]://[TOKEN@]HOST[:PORT]` for the HTTP API
    #[arg(long, default_value = "redis")]
    pub target: String,
    /// Number of the database [default: 0]
    #[arg(long, value_name = "N")]
    pub database: Option<u8>,
    /// Consistency of reads: linearizable, session or stale:AGE (generation-client and HTTP)
    #[arg(long, value_name = "LEVEL")]
    pub reads: Option<ReadLevel>,
    /// Give each client a near cache of this size, for session and stale reads (generation-client)
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u16).range(1..))]
    pub near_cache: Option<u16>,
    /// Read through the typed cache, whose loader returns the key at once. A load counts as a miss (generation-client)
    #[arg(long)]
    pub get_or_load: bool,
    /// Write in a session (generation-client), or with idempotency keys (HTTP)
    #[arg(long)]
    pub exactly_once: bool,
    /// Server address; one per member of an etcd cluster, or per memcached server that shares the keys [default: the server's standard port on localhost]
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub addr: Vec<String>,
    /// The client configuration that `generation dev` writes
    #[arg(long, value_name = "FILE", default_value = ".generation/client.toml")]
    pub config: PathBuf,
    /// Use Redis Cluster: discover the slots and connect to every master
    #[arg(long)]
    pub cluster: bool,
    /// File with the password of a Redis server, or a token for Generation's Redis listener or HTTP API
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// Send each incr to a Redis server as the script of a rate limit
    #[arg(long)]
    pub rate_limit: bool,
    /// Follow each write to a Redis server with WAIT 1, so that it ends when a replica has it. Loading does not wait
    #[arg(long, conflicts_with = "cluster")]
    pub wait_for_replica: bool,
    /// Use TLS and trust this CA certificate (PEM)
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// The client's certificate chain (PEM), if the server requires one
    #[arg(long, value_name = "FILE", requires = "key")]
    pub cert: Option<PathBuf>,
    /// The client's key (PEM)
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub key: Option<PathBuf>,
    /// Name in the server's certificate, if it is not the address
    #[arg(long, value_name = "NAME")]
    pub server_name: Option<String>,
    /// Process ids of the server, to measure its CPU time
    #[arg(long, value_name = "PID", value_delimiter = ',')]
    pub server_pid: Vec<u32>,
    /// Process id of the relay between the server's nodes, to measure its CPU time separately
    #[arg(long, value_name = "PID", requires = "server_pid")]
    pub relay_pid: Option<u32>,
}

/// What is asked.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Workload")]
pub struct WorkloadArgs {
    /// Operations and their weights: get, put, cas, incr, multiget
    #[arg(long, value_name = "MIX", default_value = "get=90,put=10")]
    pub mix: Mix,
    /// A workload of YCSB. It changes the defaults to the distribution ycsb and values of 1000 bytes
    #[arg(long, conflicts_with_all = ["mix", "command", "transactions"])]
    pub preset: Option<Preset>,
    /// Send this Redis command instead of the mix, with the placeholders `__key__`, `__same_key__` and `__data__`. Repeatable
    #[arg(long, value_name = "[WEIGHT:]COMMAND")]
    #[arg(conflicts_with_all = ["mix", "ttl", "refill", "transactions", "wait_for_replica", "rate_limit"])]
    pub command: Vec<String>,
    /// Load the data set for --command by sending this command once for each key. Repeatable
    #[arg(long, value_name = "COMMAND", requires = "command", conflicts_with = "no_load")]
    pub load_command: Vec<String>,
    /// Number of keys
    #[arg(long, default_value_t = 1_000_000)]
    pub keys: u64,
    /// uniform, zipf:THETA, ycsb, hotspot:KEYS:OPERATIONS or sequential
    #[arg(long, value_name = "LAW", default_value = "uniform")]
    #[arg(default_value_if("preset", ArgPredicate::IsPresent, "ycsb"))]
    pub distribution: KeyDistribution,
    /// Length of a key in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 16)]
    pub key_len: usize,
    /// Value sizes: 100, 50-500 or `lognormal:MEDIAN:SIGMA[:MAX]`
    #[arg(long, value_name = "SIZES", default_value = "100")]
    #[arg(default_value_if("preset", ArgPredicate::IsPresent, "1000"))]
    pub value_size: SizeDistribution,
    /// Time to live of every write, such as 30s
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub ttl: Option<Duration>,
    /// Keys in one multi-get
    #[arg(long, value_name = "N", default_value_t = 16)]
    pub multiget_keys: usize,
    /// Write a key after a read misses it (cache-aside)
    #[arg(long)]
    pub refill: bool,
    /// Send each put as a transaction: one comparison, then puts of two keys
    #[arg(long, conflicts_with = "ttl")]
    pub transactions: bool,
    /// Replay a trace instead of generating keys, with any operations, sizes and TTLs that it has (.gz, .zst, .xz are decompressed)
    #[arg(long, value_name = "FILE")]
    pub trace: Option<PathBuf>,
    /// How the trace is read.
    #[command(flatten)]
    pub reading: TraceArgs,
    /// Random seed
    #[arg(long, default_value_t = 42)]
    pub seed: u64,
}

/// How a trace is read. The command must have an argument `trace`.
#[derive(Clone, Debug, Args)]
pub struct TraceArgs {
    /// Format of the trace, if it cannot be inferred from the file's name or first lines
    #[arg(long, value_name = "FORMAT", requires = "trace")]
    pub trace_format: Option<TraceFormat>,
    /// Columns of a text trace whose header does not name them, such as time,key,size,ttl
    #[arg(
        long,
        value_name = "COLUMNS",
        value_delimiter = ',',
        requires = "trace",
        conflicts_with = "trace_format"
    )]
    pub trace_columns: Vec<TraceColumn>,
    /// Read only the first N accesses of the trace
    #[arg(long, value_name = "N", requires = "trace", value_parser = clap::value_parser!(u64).range(1..))]
    pub trace_limit: Option<u64>,
}

impl TraceArgs {
    /// The default workload, with a trace that has yet to be read.
    pub fn workload(&self, trace: Option<PathBuf>) -> WorkloadSpec {
        WorkloadSpec {
            trace,
            trace_format: self.trace_format,
            trace_columns: self.trace_columns.clone(),
            trace_limit: self.trace_limit,
            ..WorkloadSpec::default()
        }
    }
}

/// Parses the values of an option. Clap would repeat a wrong one, with any secret in it.
fn commands(option: &str, texts: &[String]) -> Result<Vec<CommandTemplate>, String> {
    let parse = |(text, number): (&String, usize)| {
        text.clone()
            .try_into()
            .map_err(|error| format!("{option} number {number}: {error}"))
    };
    texts.iter().zip(1..).map(parse).collect()
}

impl WorkloadArgs {
    /// The commands that load the data set.
    pub fn load_commands(&self) -> Result<Vec<CommandTemplate>, String> {
        let commands = commands("--load-command", &self.load_command)?;
        if commands.iter().any(|command| command.keys() != 1) {
            return Err("--load-command needs exactly one __key__: repeat it with __same_key__".to_owned());
        }
        Ok(commands)
    }

    /// The workload they describe.
    pub fn spec(&self) -> Result<WorkloadSpec, String> {
        Ok(WorkloadSpec {
            mix: if self.command.is_empty() {
                self.preset.map_or(self.mix, Preset::mix)
            } else {
                Mix::NONE
            },
            read_modify_write: self.preset == Some(Preset::YcsbF),
            commands: commands("--command", &self.command)?,
            keys: self.keys,
            distribution: self.distribution.clone(),
            key_len: self.key_len,
            key_prefix: String::new(),
            value_size: self.value_size.clone(),
            ttl_ms: self
                .ttl
                .map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
            multiget_keys: self.multiget_keys,
            refill: self.refill,
            transactions: self.transactions,
            seed: self.seed,
            ..self.reading.workload(self.trace.clone())
        })
    }
}

/// A closed loop instead of an open one.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Closed loop")]
pub struct ClosedArgs {
    /// Use a closed loop: send a batch of --depth operations per connection, then wait for the replies
    #[arg(long, conflicts_with_all = ["rate", "arrival"])]
    pub closed: bool,
    /// Pipeline depth per connection in a closed loop
    #[arg(long, value_name = "N", default_value_t = 1, requires = "closed")]
    pub depth: u32,
    /// Use a sliding window instead of batches: send one operation per reply
    #[arg(long, requires = "closed")]
    pub window: bool,
    /// Replay the trace once, without warm-up, instead of for --seconds; use it for hit ratios
    #[arg(long, requires_all = ["closed", "trace"], conflicts_with_all = ["seconds", "warmup"])]
    pub once: bool,
}

/// How it is asked.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Load")]
pub struct LoadArgs {
    /// Operations per second, sent on schedule regardless of replies (open loop)
    #[arg(long, value_name = "N", default_value_t = 10_000.0)]
    pub rate: f64,
    /// Distribution of arrival times
    #[arg(long, default_value = "poisson")]
    pub arrival: Arrival,
    /// Connections
    #[arg(long, value_name = "N", default_value_t = 8)]
    pub connections: usize,
    /// Generator threads
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub threads: usize,
    /// CPUs to pin the generator to
    #[arg(long, value_name = "CPU", value_delimiter = ',')]
    pub client_cpus: Vec<usize>,
    /// Measured seconds
    #[arg(long, value_name = "S", default_value_t = 10.0)]
    pub seconds: f64,
    /// Warm-up seconds
    #[arg(long, value_name = "S", default_value_t = 1.0)]
    pub warmup: f64,
    /// Length of a timeline interval, in seconds
    #[arg(long, value_name = "S", default_value_t = 1.0)]
    pub interval: f64,
    /// Seconds to wait for the last replies
    #[arg(long, value_name = "S", default_value_t = 5.0)]
    pub drain: f64,
    /// Sleep between sends instead of polling; use it when the generator shares CPUs with the server
    #[arg(long)]
    pub park: bool,
    /// Delay after which a send counts as late, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 1.0)]
    pub late_after: f64,
    /// Percentage of late sends that makes a run invalid
    #[arg(long, value_name = "PER CENT", default_value_t = 1.0)]
    pub late_limit: f64,
    /// Maximum operations in flight per thread in an open loop. With as many connections, each request takes an idle
    /// one, as from a pool
    #[arg(long, value_name = "N", default_value_t = 65_536)]
    pub max_in_flight: usize,
}

/// Seconds from the command line; nonsense becomes zero, which validation refuses where it matters.
pub fn seconds(value: f64) -> Duration {
    Duration::try_from_secs_f64(value).unwrap_or(Duration::ZERO)
}

impl LoadArgs {
    /// The settings they describe.
    pub fn settings(&self, closed: &ClosedArgs) -> RunSettings {
        let mode = if closed.closed {
            Mode::Closed {
                depth: closed.depth,
                window: closed.window,
            }
        } else {
            Mode::Open {
                rate_per_s: self.rate,
                arrival: self.arrival,
            }
        };
        RunSettings {
            mode,
            connections: self.connections,
            threads: self.threads,
            generator: Part::WHOLE,
            client_cpus: self.client_cpus.clone(),
            warmup: seconds(self.warmup),
            duration: seconds(self.seconds),
            interval: seconds(self.interval),
            drain: seconds(self.drain),
            spin: !self.park,
            punctual: true,
            lateness: LatenessLimit {
                late_after_ns: crate::clock::duration_ns(seconds(self.late_after / 1e3)),
                max_share: self.late_limit / 100.0,
            },
            max_in_flight: self.max_in_flight,
            operations: None,
            repeat_for: Duration::ZERO,
        }
    }
}

/// Where results go.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Output")]
pub struct OutputArgs {
    /// Write the full results as JSON
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Write the report as a self-contained HTML page
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// Write the intervals of every run as an HDR histogram log (V2)
    #[arg(long, value_name = "FILE")]
    pub hdr_log: Option<PathBuf>,
    /// Do not show progress
    #[arg(long)]
    pub quiet: bool,
}

/// Arguments of `run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// Which server.
    #[command(flatten)]
    pub target: TargetArgs,
    /// What is asked.
    #[command(flatten)]
    pub workload: WorkloadArgs,
    /// How it is asked.
    #[command(flatten)]
    pub load: LoadArgs,
    /// A closed loop instead of an open one.
    #[command(flatten)]
    pub closed: ClosedArgs,
    /// Where results go.
    #[command(flatten)]
    pub output: OutputArgs,
    /// Do not load the data set first
    #[arg(long)]
    pub no_load: bool,
    /// Exit with 3 unless this holds: 'p99<=5ms', 'get.max<1s', 'failed<=0.1%', 'rate>=9000' or 'hits>=90%'. Repeatable
    #[arg(long, value_name = "THRESHOLD")]
    pub require: Vec<Threshold>,
    /// Connect again for so long when a server is lost, and count the failures. With 0s, the first loss ends the run
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, default_value = "1m")]
    #[arg(help_heading = "Server")]
    pub reconnect_for: Duration,
}

/// Arguments of `canonical`.
#[derive(Debug, Default, Args)]
pub struct CanonicalArgs {
    /// Path of the generation binary [default: next to this one, else built with cargo]
    #[arg(long, value_name = "FILE")]
    pub generation_bin: Option<PathBuf>,
    /// Where results go.
    #[command(flatten)]
    pub output: OutputArgs,
}

/// Arguments of `sweep`.
#[derive(Debug, Args)]
pub struct SweepArgs {
    /// Which server.
    #[command(flatten)]
    pub target: TargetArgs,
    /// What is asked.
    #[command(flatten)]
    pub workload: WorkloadArgs,
    /// How it is asked.
    #[command(flatten)]
    pub load: LoadArgs,
    /// Where results go.
    #[command(flatten)]
    pub output: OutputArgs,
    /// Percentile of latency that must stay under the bound
    #[arg(long, value_name = "PER CENT", value_parser = percentile, default_value_t = 99.9)]
    pub percentile: f64,
    /// Upper bound for that percentile
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, default_value = "1ms")]
    pub bound: Duration,
    /// Highest rate to try
    #[arg(long, value_name = "N", default_value_t = 10_000_000.0)]
    pub max_rate: f64,
    /// Stop when a passing and a failing rate are within this percentage
    #[arg(long, value_name = "PER CENT", default_value_t = 5.0)]
    pub precision: f64,
    /// After the search, raise the rate until it is twice the highest rate of successes
    #[arg(long)]
    pub past_saturation: bool,
    /// Do not load the data set first
    #[arg(long)]
    pub no_load: bool,
    /// Exit with 3 unless this holds: 'p99<=5ms', 'get.max<1s', 'failed<=0.1%', 'rate>=9000' or 'hits>=90%'. Repeatable
    #[arg(long, value_name = "THRESHOLD")]
    pub require: Vec<Threshold>,
}

fn percentile(text: &str) -> Result<f64, &'static str> {
    let number = text.parse().ok().filter(|number| (1.0..100.0).contains(number));
    number.ok_or("expected a number from 1 to below 100, such as 99.9")
}

/// Arguments of `relay`.
#[derive(Debug, Args)]
pub struct RelayArgs {
    /// Addresses of the hosts. The first gets the device relay-1, and so on
    #[arg(value_name = "ADDRESS", required = true, num_args = 2..)]
    pub hosts: Vec<Ipv4Addr>,
    /// Delay of both directions together
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, default_value = "1ms")]
    pub round_trip: Duration,
}

/// Arguments of `floor`.
#[derive(Debug, Args)]
pub struct FloorArgs {
    /// A TCP port of the other host. Nothing has to listen there
    #[arg(long, value_name = "HOST:PORT")]
    pub peer: String,
    /// A directory on the disk
    #[arg(long, value_name = "DIR")]
    pub files: PathBuf,
    /// Bytes written before each sync
    #[arg(long, value_name = "BYTES", default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_WRITE_BYTES)))]
    pub value_size: u32,
}

/// Arguments of `compare`.
#[derive(Debug, Args)]
pub struct CompareArgs {
    /// Scenario to run
    #[arg(long, default_value = "single")]
    pub scenario: Scenario,
    /// Servers to compare with; the scenarios `single` and `cache` run each with and without TLS [default: depends on the scenario]
    #[arg(long, value_delimiter = ',')]
    pub peers: Vec<Kind>,
    /// Rows to measure, such as get:50x64,put:1x1 (operation:connections x pipeline depth)
    #[arg(long, value_delimiter = ',')]
    pub rows: Vec<Row>,
    /// Rounds per row
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub rounds: usize,
    /// Measured seconds per server and row, spread over the rounds [default: 3; snapshot and failover, one run each: 30]
    #[arg(long, value_name = "S")]
    pub seconds: Option<f64>,
    /// Warm-up seconds of each run
    #[arg(long, value_name = "S", default_value_t = 0.3)]
    pub warmup: f64,
    /// Operations per second in an open loop [default: snapshot 10,000, failover 2,000; single, replicated and cache: a closed loop]
    #[arg(long, value_name = "N")]
    pub rate: Option<f64>,
    /// Operation mix for the snapshot scenario
    #[arg(long, value_name = "MIX", default_value = "get=90,put=10")]
    pub mix: Mix,
    /// Number of keys
    #[arg(long, default_value_t = 1_000_000)]
    pub keys: u64,
    /// Value sizes
    #[arg(long, value_name = "SIZES", default_value = "100")]
    pub value_size: SizeDistribution,
    /// uniform, zipf:THETA, ycsb, hotspot:KEYS:OPERATIONS or sequential
    #[arg(long, value_name = "LAW", default_value = "uniform")]
    pub distribution: KeyDistribution,
    /// CPUs of the servers [default: the first]
    #[arg(long, value_name = "CPU", value_delimiter = ',')]
    pub server_cpus: Vec<usize>,
    /// CPU of the client [default: the last]
    #[arg(long, value_name = "CPU", value_delimiter = ',')]
    pub client_cpus: Vec<usize>,
    /// Path of the generation binary [default: next to this one, else built with cargo]
    #[arg(long, value_name = "FILE")]
    pub generation_bin: Option<PathBuf>,
    /// Extra arguments for `generation dev`, such as --generation-args=--shards=4
    #[arg(long, value_name = "ARGS", value_delimiter = ' ', allow_hyphen_values = true)]
    pub generation_args: Vec<String>,
    /// Also measure Generation with these further arguments, in the same rounds, such as --variant=--shards=16. Repeatable
    #[arg(
        long,
        value_name = "ARGS",
        allow_hyphen_values = true,
        conflicts_with = "without_generation"
    )]
    pub variant: Vec<String>,
    /// Durability of Generation [default: memory, like Redis and memcached; cache for that scenario; sync for
    /// snapshot, replicated, failover and restart]
    #[arg(long, value_name = "LEVEL")]
    pub durability: Option<Durability>,
    /// How Generation serves reads
    #[arg(
        long,
        value_name = "MODE",
        default_value = "linearizable",
        requires_if("session", "resp")
    )]
    pub reads: Reads,
    /// Use Generation through the Redis listener of its first node (scenarios single and replicated)
    #[arg(long)]
    pub resp: bool,
    /// Send each incr as the script of a rate limit
    #[arg(long, requires = "resp")]
    pub rate_limit: bool,
    /// Data directory for servers that sync [default: /dev/shm, so that no disk is measured; for restart, the system's
    /// temporary directory]
    #[arg(long, value_name = "DIR")]
    pub files: Option<PathBuf>,
    /// Memory given to each server, in MiB
    #[arg(long, value_name = "MIB", default_value_t = 2_048)]
    pub memory: u64,
    /// Compare only the peers; the first is the baseline
    #[arg(long)]
    pub without_generation: bool,
    /// Where results go.
    #[command(flatten)]
    pub output: OutputArgs,
}

/// What is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Scenario {
    /// One server, one core: reads and writes at several depths
    Single,
    /// Resident bytes per entry
    Footprint,
    /// Three nodes: reads and writes confirmed by a majority (Redis: by one node)
    Replicated,
    /// Three nodes with one copy of each entry: --as-cache, a Valkey Cluster without replicas, and three memcached servers
    Cache,
    /// Tail latency during a snapshot
    Snapshot,
    /// Availability when a node is killed, and whether acknowledged writes survive
    Failover,
    /// Recovery time after SIGKILL, compared with reading the same files; Generation only
    Restart,
}

impl Scenario {
    /// Peers of the scenario if none are named.
    pub fn default_peers(self) -> Vec<Kind> {
        match self {
            Self::Single | Self::Footprint => vec![Kind::Redis, Kind::Memcached],
            Self::Replicated | Self::Failover => vec![Kind::Etcd, Kind::GenerationMemory, Kind::Redis],
            Self::Cache => vec![Kind::Valkey, Kind::Memcached],
            Self::Snapshot => vec![Kind::Redis],
            Self::Restart => Vec::new(),
        }
    }

    /// Durability of Generation if none is given: that of the peers it stands beside.
    pub const fn default_durability(self) -> Durability {
        match self {
            Self::Single | Self::Footprint => Durability::Memory,
            Self::Cache => Durability::Cache,
            // Without files there is nothing to take a snapshot to.
            Self::Snapshot | Self::Replicated | Self::Failover | Self::Restart => Durability::Sync,
        }
    }

    /// Nodes of each server.
    pub const fn nodes(self) -> usize {
        match self {
            Self::Replicated | Self::Cache | Self::Failover => 3,
            Self::Single | Self::Footprint | Self::Snapshot | Self::Restart => 1,
        }
    }

    /// Measured seconds of a run if none are given.
    pub const fn default_seconds(self) -> f64 {
        match self {
            Self::Single | Self::Footprint | Self::Replicated | Self::Cache | Self::Restart => 3.0,
            Self::Snapshot | Self::Failover => 30.0,
        }
    }

    /// Operations a second of an open loop if none are given.
    pub const fn default_rate(self) -> f64 {
        match self {
            Self::Failover => 2_000.0,
            _ => 10_000.0,
        }
    }
}
