//! `generation serve`: runs one node, or checks that it could start.

use std::time::{Duration, Instant};

use bytesize::ByteSize;
use generation_cli::serve::{Args, Loaded, load, print, print_config};
use generation_cli::{Exit, Failure, Globals};
use generation_host::config::{self, Config, Sources};
use generation_host::directory::{DataDirectory, DirectoryError};
use generation_host::{logging, preflight};
use generation_runtime::node::{NodeError, Prepared};

use super::reload::Reloader;
use super::{restart, running};

/// Runs `generation serve`.
pub fn run(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    if args.print_default_config {
        return print(config::DEFAULT);
    }
    if args.print_config {
        return print_config(args, globals);
    }
    if args.check_config {
        return check(args, globals);
    }
    let result = serve(args, globals);
    match result {
        _ if logging::flush() => result,
        // Its message would wait for the reader of the log, and the process would never end.
        Err(failure) => Ok(failure.exit),
        Ok(exit) => Ok(exit),
    }
}

/// Runs the node until it has stopped.
fn serve(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    let handlers = running::Handlers::install()?;
    let Loaded {
        sources,
        mut config,
        warnings,
    } = load(args)?;
    if let Some(before) = args.restarted_at.filter(|_| config.listen.port() == 0) {
        config.listen.set_port(before.port());
    }
    let directory = args.exit_with_parent.map(|parent| {
        exit_with_parent(parent)?;
        directory_of_a_dead_node(&config)
    });
    let directory = directory.transpose()?;
    let filter = logging::start_queued(&config.log).map_err(Failure::usage)?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    // Nobody reads a second ready line.
    let json = globals.json && args.restarted_at.is_none();
    let mut started = None;
    let explain = |error| explain(&error, &sources, &config);
    let mut reloader = Reloader::new(args, &sources, filter);
    let reload = |node: &mut _| reloader.reload(node);
    let exit = running::run(handlers, &config, directory, reload, explain, |node| {
        started = Some((node.address, std::sync::Arc::clone(&node.restart)));
        if json {
            let id = node.id();
            let address = node.address.to_string();
            let mut own = serde_json::json!({ "id": id, "addr": address, "pid": std::process::id() });
            for (name, url) in [("http", node.http_url()), ("metrics", node.metrics_url())] {
                if let Some(url) = url {
                    own[name] = url.into();
                }
            }
            for (name, address) in [
                ("redis", node.redis_address()),
                ("redis_cluster", node.redis_cluster_address()),
                ("redis_role", node.redis_role_address()),
                ("sentinel", node.sentinel_address()),
            ] {
                if let Some(address) = address {
                    own[name] = address.to_string().into();
                }
            }
            let nodes = [own];
            print(&format!("{}\n", serde_json::json!({ "ready": true, "nodes": nodes })))?;
        }
        Ok(())
    })?;
    match started {
        Some((address, request)) if request.is_requested() => {
            logging::flush();
            Err(restart::exec(address))
        }
        _ => Ok(exit),
    }
}

/// The failure of a start, with the key that it is about and what set that key.
fn explain(error: &NodeError, sources: &Sources, config: &Config) -> Failure {
    let key = error.key(config);
    let mut failure = running::failure(error);
    if let Some(remedy) = preflight::shortage::remedy(&failure.message) {
        failure.message = format!("{}; {remedy}", failure.message);
    }
    if let Some(key) = key {
        if !failure.message.starts_with(&format!("{key}: ")) {
            failure.message = format!("{key}: {}", failure.message);
        }
        if let Some(origin) = sources.origin(key) {
            failure.message = format!("{origin}: {}", failure.message);
        }
    }
    failure
}

/// Runs `generation serve --check-config`.
fn check(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    let Loaded {
        sources,
        config,
        mut warnings,
    } = load(args)?;
    logging::check(&config.log).map_err(Failure::usage)?;
    let prepared = Prepared::new(&config).map_err(|error| explain(&error, &sources, &config))?;
    let identity = prepared.certificates.identity();
    let warning = prepared.dry_run(&config);
    warnings.extend(warning.map_err(|error| explain(&error, &sources, &config))?);
    warnings.extend(prepared.certificates.expiry_warnings());
    warnings.extend(prepared.warning.iter().flat_map(|all| all.lines()).map(str::to_owned));
    let bound = prepared.memory_bound;
    if globals.json {
        let parts = bound.caps(bound.budget_bytes);
        let parts = parts.map(|(name, bytes)| (name.to_owned(), bytes.to_string().into()));
        let memory = serde_json::json!({
            "bound_bytes": bound.total_bytes().to_string(),
            "budget_bytes": bound.budget_bytes.to_string(),
            "parts": serde_json::Value::Object(parts.collect()),
        });
        let mut checked =
            serde_json::json!({ "ok": true, "identity": identity.to_string(), "warnings": warnings, "memory": memory });
        checked["io_backend"] = prepared.io.backend.to_string().into();
        return print(&format!("{checked}\n"));
    }
    for warning in warnings {
        eprintln!("warning: {warning}");
    }
    let iec = |bytes| ByteSize::b(bytes).display().iec();
    print(&format!(
        "{}: configuration is valid for {identity}\nI/O backend: {}\nmemory: at most {}, with a budget of {} for entries\n",
        sources.name().display(),
        prepared.io,
        iec(bound.total_bytes()),
        iec(bound.budget_bytes)
    ))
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
    const TIMEOUT: Duration = Duration::from_secs(2);
    const STEP: Duration = Duration::from_millis(10);
    let start = Instant::now();
    loop {
        match DataDirectory::open(&config.data_dir) {
            Err(DirectoryError::Held { .. }) if start.elapsed() < TIMEOUT => std::thread::sleep(STEP),
            result => return result.map_err(Failure::from),
        }
    }
}
