//! What a cluster is given once, when it is formed: the databases of `--as-redis`, and the application's password.
//!
//! `generation setup` contacts no node, so it leaves this in a file beside the administrator's certificate, where `cluster init` finds it.
//! That command may run again at any time, and must then finish what was interrupted, but undo no later change or revocation. So the access
//! policy is stored last, and a cluster that has stored one is left alone.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use generation_access::TokenHash;
use generation_backup::databases;
use generation_client::{Client, ClientConfig, Credential};
use generation_engine::databases::{Retention, Setting};
use generation_health::databases::Report;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::access::application;
use crate::database::unchanged;
use crate::{Exit, Failure};

/// How long each step may take.
const STEP_TIMEOUT: Duration = Duration::from_mins(1);

/// The pause before a new controller is asked again.
const RETRY: Duration = Duration::from_millis(100);

/// See the module.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Preset {
    /// Whether every database is unsharded and does not evict.
    pub(crate) as_redis: bool,
    /// The hash of the application's password.
    pub(crate) password_sha256: Option<TokenHash>,
}

impl Preset {
    /// The name of its file.
    pub(crate) const FILE: &str = "init.toml";

    /// The path of its file for `config`. A connection string has none.
    pub(crate) fn path(config: &ClientConfig) -> Option<PathBuf> {
        match Credential::from(&*config.certificate) {
            Credential::File(certificate) => Some(certificate.with_file_name(Self::FILE)),
            Credential::Pem(_) | Credential::Der(_) => None,
        }
    }

    /// The one beside the certificate of `config`. Without a file it is empty.
    pub(super) fn read(config: &ClientConfig) -> Result<Self, Failure> {
        let Some(path) = Self::path(config) else {
            return Ok(Self::default());
        };
        let failed = |problem: &dyn std::fmt::Display| Failure::usage(format!("{}: {problem}", path.display()));
        match fs::read_to_string(&path) {
            Ok(text) => toml::from_str(&text).map_err(|error| failed(&error.message())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(failed(&error)),
        }
    }

    /// The text of its file, unless it is empty.
    pub(crate) fn text(&self) -> Option<String> {
        let fields = toml::to_string(self).expect("invariant: a flag and a string are TOML");
        (*self != Self::default())
            .then(|| format!("# `generation cluster init` gives this to a new cluster.\n{fields}"))
    }

    /// Gives it to the cluster, unless that has had it.
    pub(crate) async fn apply(&self, client: &Client) -> Result<(), Failure> {
        if *self == Self::default() {
            return Ok(());
        }
        if persist(async || application::has_stored_policy(client).await).await? {
            let is_unset = |report: Report| report.settings().iter().any(|database| database.revision == 0);
            if self.as_redis && Report::take(client).await.is_ok_and(is_unset) {
                eprintln!(
                    "warning: --as-redis was ignored, because the cluster is in use; run `generation database set N --unsharded \
                     --policy no-evict` for each database"
                );
            }
            return Ok(());
        }
        if self.as_redis {
            // The client may have its map from before the cluster was formed.
            client.map().await?;
            let settings = [Setting::Retention(Retention::NoEvict), Setting::Unsharded(true)];
            databases::change_all(client, &settings, STEP_TIMEOUT)
                .await
                .map_err(|error| match error {
                    databases::ChangeError::NotEmpty { number, .. } => {
                        let command = format!("generation database set {number} --unsharded --policy no-evict");
                        Failure::new(Exit::Rejected, format!("{error}; `{command}` says how to move them"))
                    }
                    error => unchanged(error),
                })?;
        }
        persist(async || application::add(client, self.password_sha256).await).await
    }
}

/// Repeats a request while the controller is not available.
async fn persist<T>(request: impl AsyncFn() -> Result<T, Failure>) -> Result<T, Failure> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        match request().await {
            Err(failure) if matches!(failure.exit, Exit::Unavailable | Exit::InDoubt) && Instant::now() < deadline => {
                sleep(RETRY).await;
            }
            result => return result,
        }
    }
}
