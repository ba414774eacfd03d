//! The options of `generation serve`, and the configuration they select. `generation-server` runs the node.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;

use bytesize::ByteSize;
use generation_host::config::{self, Config, Sources};

use crate::{Exit, Failure, Globals};

/// Options of `generation serve`. Flags override environment variables, which override the configuration file.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation serve --print-default-config > node.toml     # a documented starting point\n  \
    generation serve --config node.toml --check-config      # check the file and this machine\n  \
    generation serve --config node.toml\n  \
    GENERATION_MEMORY_BUDGET=4GiB generation serve --config node.toml --print-config\n\n\
    Every key has an environment variable: GENERATION_, then its section and name in capitals. Flags override \
    variables, and variables override the file.\n\n\
    SIGTERM and SIGINT stop the node gracefully. Changed certificates are reloaded within two seconds, or at once on \
    SIGHUP. That signal also applies `log.filter` and [backup] from the file, and logs the changed settings that need a restart.")]
pub struct Args {
    /// Configuration file (TOML). Without one, only variables and flags apply.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print the documented default configuration and exit.
    #[arg(long)]
    pub print_default_config: bool,
    /// Print the effective configuration, with what set each key, and exit.
    #[arg(long, conflicts_with_all = ["print_default_config", "check_config"])]
    pub print_config: bool,
    /// Run the checks of a start without changing anything, and exit.
    #[arg(long)]
    pub check_config: bool,
    /// Address and UDP port to listen on.
    #[arg(long, value_name = "ADDR:PORT")]
    listen: Option<SocketAddr>,
    /// IP address or DNS name, with a port, advertised to clients and peers.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<config::Address>,
    /// Address and TCP port of the HTTP API.
    #[arg(long, value_name = "ADDR:PORT")]
    http_listen: Option<SocketAddr>,
    /// Address and TCP port for Redis clients.
    #[arg(long, value_name = "ADDR:PORT")]
    redis_listen: Option<SocketAddr>,
    /// Address and TCP port for Redis Cluster clients.
    #[arg(long, value_name = "ADDR:PORT")]
    redis_cluster_listen: Option<SocketAddr>,
    /// Address and TCP port for Redis clients that tell replicas from their master.
    #[arg(long, value_name = "ADDR:PORT")]
    redis_role_listen: Option<SocketAddr>,
    /// Address and TCP port for Sentinel clients.
    #[arg(long, value_name = "ADDR:PORT")]
    redis_sentinel_listen: Option<SocketAddr>,
    /// Directory for persistent data.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Number of cores to use.
    #[arg(long)]
    cores: Option<u16>,
    /// Number of shards.
    #[arg(long)]
    shards: Option<u16>,
    /// The most memory that the process takes, such as 2GiB. The budget follows from it.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    memory_limit: Option<ByteSize>,
    /// Memory budget for entries, such as 256MiB.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    memory: Option<ByteSize>,
    /// Maximum number of entries in the cluster, divided over its shards.
    #[arg(long, value_name = "N")]
    max_records: Option<u64>,
    /// Log filter, such as `info` or `info,generation_node=debug`.
    #[arg(long, value_name = "FILTER", env = "GENERATION_LOG")]
    log: Option<String>,
    /// Exit when this process exits; it must be the parent process.
    #[arg(long, value_name = "PID", hide = true)]
    pub exit_with_parent: Option<u32>,
    /// The node has restarted itself, and listened on this address before.
    #[arg(long, value_name = "ADDR:PORT", hide = true)]
    pub restarted_at: Option<SocketAddr>,
}

/// The configuration, and where it comes from.
pub struct Loaded {
    /// The file, variable or flag that set each key.
    pub sources: Sources,
    /// The effective configuration.
    pub config: Config,
    /// Problems that do not prevent a start.
    pub warnings: Vec<String>,
}

/// Reads the configuration file, and applies the environment and the flags.
pub fn load(args: &Args) -> Result<Loaded, Failure> {
    fn text(value: Option<&impl ToString>) -> Option<String> {
        value.map(ToString::to_string)
    }
    let mut sources = args
        .config
        .as_deref()
        .map(Sources::read)
        .transpose()?
        .unwrap_or_default();
    let warnings = sources.apply_environment(std::env::vars_os())?;
    let data_dir = args.data_dir.as_ref().map(|path| path.display().to_string());
    for (flag, key, value) in [
        ("--listen", "listen", text(args.listen.as_ref())),
        ("--advertise", "advertise", text(args.advertise.as_ref())),
        ("--http-listen", "http.listen", text(args.http_listen.as_ref())),
        ("--redis-listen", "redis.listen", text(args.redis_listen.as_ref())),
        (
            "--redis-cluster-listen",
            "redis.cluster_listen",
            text(args.redis_cluster_listen.as_ref()),
        ),
        (
            "--redis-sentinel-listen",
            "redis.sentinel_listen",
            text(args.redis_sentinel_listen.as_ref()),
        ),
        (
            "--redis-role-listen",
            "redis.role_listen",
            text(args.redis_role_listen.as_ref()),
        ),
        ("--data-dir", "data_dir", data_dir),
        ("--cores", "cores", text(args.cores.as_ref())),
        ("--shards", "shards", text(args.shards.as_ref())),
        ("--memory-limit", "memory.limit", args.memory_limit.map(exact_size)),
        ("--memory", "memory.budget", args.memory.map(exact_size)),
        ("--max-records", "memory.max_records", text(args.max_records.as_ref())),
        ("--log", "log.filter", args.log.clone()),
    ] {
        if let Some(value) = value {
            sources.set(key, &value, flag)?;
        }
    }
    let mut config = sources.config()?;
    // A flag's path starts at the current directory.
    if let Some(data_dir) = &args.data_dir {
        config.data_dir.clone_from(data_dir);
    }
    Ok(Loaded {
        sources,
        config,
        warnings,
    })
}

/// Reads the value of an option that is a size.
pub(crate) fn size(text: &str) -> Result<ByteSize, &'static str> {
    text.parse().map_err(|_| "expected a size, such as 512MiB or 2GiB")
}

/// A size as the configuration takes it, not rounded.
pub(crate) fn exact_size(size: ByteSize) -> String {
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")].into_iter();
    let mut whole = units.filter(|(shift, _)| size.as_u64().trailing_zeros() >= *shift);
    let (shift, unit) = whole.next().unwrap_or((0, ""));
    format!("{}{unit}", size.as_u64() >> shift)
}

/// Runs `generation serve --print-config`.
pub fn print_config(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    let Loaded { sources, warnings, .. } = load(args)?;
    for warning in warnings {
        eprintln!("warning: {warning}");
    }
    if !globals.json {
        return print(&sources.effective_file());
    }
    let keys = sources.effective().into_iter().map(|(key, value)| {
        let described = serde_json::json!({ "value": value, "source": sources.origin(&key) });
        (key, described)
    });
    print(&format!("{}\n", serde_json::Value::Object(keys.collect())))
}

/// Prints to standard output, at once.
pub fn print(text: &str) -> Result<Exit, Failure> {
    let mut output = std::io::stdout();
    output
        .write_all(text.as_bytes())
        .and_then(|()| output.flush())
        .map_err(|error| Failure::new(Exit::Rejected, format!("cannot write to standard output: {error}")))?;
    Ok(Exit::Ok)
}
