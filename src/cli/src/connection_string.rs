//! `generation connection-string`: a client's whole configuration as one line.
//!
//! The line has a private key. The default configuration is often an administrator's, so that needs an option. The command contacts no node.

use generation_client::ClientConfig;
use generation_client::secret::shown;
use generation_host::tls::identity::{Identity, Role};

use super::client_config::Selection;
use super::cluster::Preset;
use super::{Exit, Failure, Globals, secrets, serve};

/// Options of `generation connection-string`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation connection-string --config prod/client/client.toml >web.secret\n  \
    GENERATION_CONNECTION=$(cat web.secret) generation kv get greeting\n\n\
    The line has the client's private key, so keep it secret, and run this where output is not logged. It does not follow \
    the files: print it again after a renewal.")]
pub struct Args {
    /// Allow a configuration that has an administrator's key.
    #[arg(long)]
    allow_admin: bool,
    #[command(flatten)]
    selection: Selection,
}

/// Runs `generation connection-string`.
pub fn run(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    let config = args.selection.read()?;
    let line = config.to_connection_string()?;
    let identity = holder(&line)?;
    let refusal = match identity.role {
        Role::Admin(_) if !args.allow_admin => Some(
            "is an administrator: pass an application's configuration with --config, or --allow-admin to print this key",
        ),
        Role::Node(_) => Some("is a node: give a client its own certificate, from `generation certs client`"),
        Role::Admin(_) | Role::Client(_) => None,
    };
    if let Some(refusal) = refusal {
        return Err(Failure::usage(format!("{identity} {refusal}")));
    }
    let seeds: Vec<&str> = config.seeds.iter().map(|seed| shown(seed)).collect();
    secrets::protect_output();
    if globals.json {
        let json = serde_json::json!({ "connection_string": line, "identity": identity.to_string(), "seeds": seeds });
        return serve::print(&format!("{json}\n"));
    }
    eprintln!(
        "note: this line has the private key of {identity}, and connects to {}",
        seeds.join(", ")
    );
    if let Some(path) = Preset::path(&config).filter(|path| path.exists()) {
        eprintln!(
            "note: it lacks {}, so run `generation cluster init` with the file",
            path.display()
        );
    }
    serve::print(&format!("{line}\n"))
}

/// The identity whose key is in `line`. It is taken from the line, because the files may have changed since.
fn holder(line: &str) -> Result<Identity, Failure> {
    let config = ClientConfig::from_connection_string(line).map_err(|error| Failure::usage(error.to_string()))?;
    // This fails if the key is that of another certificate.
    config.tls()?;
    Identity::from_certificate(&config.certificates()?[0])
        .map_err(|error| Failure::usage(format!("the client's certificate cannot be used: {error}")))
}
