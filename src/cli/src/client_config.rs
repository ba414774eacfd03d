//! The option that selects a client configuration. Where else one is found, and what it holds, is `generation_client`'s to say.

use std::fmt::Write as _;
use std::path::PathBuf;

use generation_client::{ClientConfig, ConfigError, ConfigSource};

use super::Failure;

/// Options that say which cluster to talk to.
#[derive(Debug, Clone, clap::Args)]
pub struct Selection {
    /// The client configuration.
    #[arg(
        long,
        value_name = "FILE",
        global = true,
        help = "Client configuration [default: $GENERATION_CONFIG or $GENERATION_CONNECTION, ./.generation/client.toml, \
            ~/.config/generation/client.toml]"
    )]
    pub config: Option<PathBuf>,
}

impl Selection {
    /// The source that the options and the environment of this process lead to. A file that was named is taken whether it exists or not,
    /// so that a typing error never selects another cluster.
    pub fn find(&self) -> Result<ConfigSource, Failure> {
        if let Some(path) = &self.config {
            return Ok(ConfigSource::File(path.clone()));
        }
        ConfigSource::from_env().map_err(|error| match error {
            ConfigError::NotFound { searched } => not_found(&searched),
            error => Failure::usage(error.to_string()),
        })
    }

    /// The configuration of that source.
    pub fn read(&self) -> Result<ClientConfig, Failure> {
        let source = self.find()?;
        source.read().map_err(|error| {
            let remedy = match (&source, &error) {
                (ConfigSource::File(path), ConfigError::Unreadable { .. }) if !path.exists() => {
                    "; `generation dev` creates one in its data directory"
                }
                _ => "",
            };
            Failure::usage(format!("{error}{remedy}"))
        })
    }
}

fn not_found(searched: &[PathBuf]) -> Failure {
    let mut message =
        "no client configuration found; looked for --config, $GENERATION_CONFIG, $GENERATION_CONNECTION".to_owned();
    for path in searched {
        // Writing to a string cannot fail.
        let _ = write!(message, ", {}", path.display());
    }
    message.push_str("\nStart a node in this directory with `generation dev`, or pass a file with --config");
    Failure::usage(message).with_code("no_configuration")
}
