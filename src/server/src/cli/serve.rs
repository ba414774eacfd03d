//! `generation serve`: one node, by a configuration file.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytesize::ByteSize;

use super::{Exit, Failure, Globals, running};
use crate::config::{self, Config};
use crate::directory::{DataDirectory, DirectoryError};
use crate::logging;
use crate::node::{NodeError, Prepared};

/// Options of `generation serve`. Flags override the configuration file.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation serve --print-default-config > node.toml     # a documented starting point\n  \
    generation serve --config node.toml --check-config      # check the file and this machine\n  \
    generation serve --config node.toml\n\n\
    SIGTERM and SIGINT stop the node gracefully. SIGHUP reloads its certificates.")]
pub struct Args {
    /// Configuration file (TOML).
    #[arg(long, value_name = "FILE", required_unless_present = "print_default_config")]
    config: Option<PathBuf>,
    /// Print the documented default configuration and exit.
    #[arg(long)]
    print_default_config: bool,
    /// Check the configuration, the certificates and the machine, and exit.
    #[arg(long)]
    check_config: bool,
    /// Address and UDP port to listen on.
    #[arg(long, value_name = "ADDR:PORT")]
    listen: Option<SocketAddr>,
    /// Address and port advertised to clients.
    #[arg(long, value_name = "ADDR:PORT")]
    advertise: Option<SocketAddr>,
    /// Address and TCP port of the HTTP API.
    #[arg(long, value_name = "ADDR:PORT")]
    http_listen: Option<SocketAddr>,
    /// Directory for persistent data.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Number of cores to use.
    #[arg(long)]
    cores: Option<u16>,
    /// Number of shards.
    #[arg(long)]
    shards: Option<u16>,
    /// Memory budget for entries, such as 256MiB.
    #[arg(long, value_name = "SIZE")]
    memory: Option<ByteSize>,
    /// Maximum number of entries on the node.
    #[arg(long, value_name = "N")]
    max_records: Option<u64>,
    /// Log filter, such as `info` or `info,generation_node=debug`.
    #[arg(long, value_name = "FILTER", env = "GENERATION_LOG")]
    log: Option<String>,
    /// Exit when this process exits; it must be the parent process.
    #[arg(long, value_name = "PID", hide = true)]
    exit_with_parent: Option<u32>,
}

/// Runs `generation serve`.
pub fn run(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    if args.print_default_config {
        return print(config::DEFAULT);
    }
    if args.check_config {
        return check(args, globals);
    }
    let handlers = running::Handlers::install()?;
    let (_, config) = load(args)?;
    let directory = args.exit_with_parent.map(|parent| {
        exit_with_parent(parent)?;
        directory_of_a_dead_node(&config)
    });
    let directory = directory.transpose()?;
    logging::start(&config.log).map_err(Failure::usage)?;
    let json = globals.json;
    running::run(handlers, &config, directory, |node| {
        if json {
            let (id, address) = (node.id(), node.address.to_string());
            let mut own = serde_json::json!({ "id": id, "addr": address, "pid": std::process::id() });
            for (name, url) in [("http", node.http_url()), ("metrics", node.metrics_url())] {
                if let Some(url) = url {
                    own[name] = url.into();
                }
            }
            let nodes = [own];
            print(&format!("{}\n", serde_json::json!({ "ready": true, "nodes": nodes })))?;
        }
        Ok(())
    })
}

/// Reads the configuration file and applies the flags.
fn load(args: &Args) -> Result<(&Path, Config), Failure> {
    let path = args
        .config
        .as_deref()
        .ok_or_else(|| Failure::usage("--config is missing"))?;
    let mut config = Config::load(path).map_err(|error| Failure::from(NodeError::from(error)))?;
    override_with(&mut config, args);
    Ok((path, config))
}

/// Runs `generation serve --check-config`.
fn check(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    let (path, config) = load(args)?;
    logging::check(&config.log).map_err(Failure::usage)?;
    let prepared = Prepared::new(&config)?;
    let identity = prepared.certificates.identity();
    if globals.json {
        let warnings = prepared.warning.as_slice();
        let checked = serde_json::json!({ "ok": true, "identity": identity.to_string(), "warnings": warnings });
        return print(&format!("{checked}\n"));
    }
    if let Some(warning) = &prepared.warning {
        eprintln!("warning: {warning}");
    }
    print(&format!("{}: configuration is valid for {identity}\n", path.display()))
}

/// Has the kernel kill this process when its parent ends.
fn exit_with_parent(parent: u32) -> Result<(), Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::new(Exit::Rejected, format!("--exit-with-parent: {error}"));
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(|error| failed(&error))?;
    // It may have ended before it was watched; then somebody else is the parent by now.
    if std::os::unix::process::parent_id() != parent {
        return Err(failed(&format!("process {parent} is not the parent process")));
    }
    Ok(())
}

/// Takes the data directory, from a node that has been killed with its parent if need be: its end can take a moment.
fn directory_of_a_dead_node(config: &Config) -> Result<DataDirectory, Failure> {
    const PATIENCE: Duration = Duration::from_secs(2);
    const STEP: Duration = Duration::from_millis(10);
    let start = Instant::now();
    loop {
        match DataDirectory::open(&config.data_dir) {
            Err(DirectoryError::Held { .. }) if start.elapsed() < PATIENCE => std::thread::sleep(STEP),
            result => return result.map_err(|error| NodeError::from(error).into()),
        }
    }
}

fn override_with(config: &mut Config, args: &Args) {
    if let Some(listen) = args.listen {
        config.listen = listen;
    }
    if let Some(data_dir) = &args.data_dir {
        config.data_dir.clone_from(data_dir);
    }
    config.advertise = args.advertise.or(config.advertise);
    config.http.listen = args.http_listen.or(config.http.listen);
    config.cores = args.cores.or(config.cores);
    config.shards = args.shards.unwrap_or(config.shards);
    config.memory.budget = args.memory.unwrap_or(config.memory.budget);
    config.memory.max_records = args.max_records.or(config.memory.max_records);
    if let Some(filter) = &args.log {
        config.log.filter.clone_from(filter);
    }
}

/// Prints to standard output, at once.
pub(super) fn print(text: &str) -> Result<Exit, Failure> {
    let mut output = std::io::stdout();
    output
        .write_all(text.as_bytes())
        .and_then(|()| output.flush())
        .map_err(|error| Failure::new(Exit::Rejected, format!("cannot write to standard output: {error}")))?;
    Ok(Exit::Ok)
}
