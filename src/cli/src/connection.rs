//! The commands' way into a cluster: a client from the configuration, a runtime to run it on, and what its errors mean to a
//! shell.

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use generation_client::{Client, ClientConfig, ConfigSource, ConnectError, Error, NotSent};
use generation_health::survey::{NOT_INITIALISED, NOT_STARTED};

use super::client_config::Selection;
use super::{Exit, Failure, State, shell};

/// The port of a node whose address names none.
pub(crate) const DEFAULT_PORT: u16 = 7400;

/// Options of every command that talks to a cluster.
#[derive(Debug, Clone, clap::Args)]
pub struct Connection {
    #[command(flatten)]
    selection: Selection,
    /// Timeout for each request, including retries, such as 500ms or 10s.
    #[arg(long, value_name = "DURATION", global = true, default_value = "5s", value_parser = positive_duration)]
    timeout: Duration,
    #[arg(skip)]
    database: u8,
}

impl Connection {
    /// The same options, for commands on the keys of a numbered database.
    #[must_use]
    pub fn in_database(&self, database: u8) -> Self {
        Self {
            database,
            ..self.clone()
        }
    }

    /// The configuration that the options select.
    pub fn config(&self) -> Result<ClientConfig, Failure> {
        self.selection.read()
    }

    /// The option that selects the same cluster in a suggested command, whichever cluster is the shell's default. A connection string has
    /// none: it is a secret, and the command finds it in the same variable.
    pub(crate) fn config_option(&self) -> Result<Option<String>, Failure> {
        Ok(match self.selection.find()? {
            ConfigSource::File(path) => Some(format!("--config={}", shell::quoted(path))),
            ConfigSource::Variable(_) => None,
        })
    }

    /// Connects to the cluster that the options select.
    pub async fn connect(&self) -> Result<Client, Failure> {
        let client = Client::builder()
            .config(self.config()?)
            .name(concat!("generation-cli/", env!("CARGO_PKG_VERSION")))
            .timeout(self.timeout)
            .connect_timeout(self.timeout.min(Duration::from_secs(3)))
            .connect()
            .await?;
        Ok(client)
    }

    /// As [`Connection::connect`], for commands that need data.
    pub async fn connect_for_data(&self) -> Result<Client, Failure> {
        self.require_cluster(self.connect().await?).await
    }

    /// Fails if the node that `client` has reached is in no cluster, which retries would not change. Otherwise returns a client of
    /// the chosen database.
    pub async fn require_cluster(&self, client: Client) -> Result<Client, Failure> {
        /// A node that was bootstrapped a moment ago may not say so yet.
        const GRACE: Duration = Duration::from_secs(1);
        let until = tokio::time::Instant::now() + GRACE.min(self.timeout);
        while !is_in_cluster(&client) && client.map().await?.epoch == 0 {
            if tokio::time::Instant::now() >= until {
                // A client may lack the permission to ask.
                let mut answers = client.stats().await.into_iter().flat_map(|(_, stats)| stats);
                let is_declared = answers.any(|stats| stats.get("node.declared").is_some());
                let message = if is_declared { NOT_STARTED } else { NOT_INITIALISED };
                client.close().await;
                return Err(Failure::new(Exit::Unavailable, message).with_code("not_initialised"));
            }
            tokio::time::sleep(GRACE / 10).await;
        }
        Ok(client.in_database(self.database))
    }
}

/// Whether the node that gave a client its map is in a cluster: one that waits to be joined has epoch 0.
fn is_in_cluster(client: &Client) -> bool {
    client.known_map().epoch > 0
}

/// Runs `work` to its end, on this thread.
pub fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = runtime()?;
    let result = runtime.block_on(work);
    // A thread that still reads standard input must not hold up the end of the process.
    runtime.shutdown_background();
    result
}

/// As [`block_on`], for work that waits for the reader of its output. Another thread keeps its connections alive meanwhile.
pub(crate) fn block_on_printing<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = runtime()?;
    let handle = runtime.handle().clone();
    let (running, ended) = tokio::sync::oneshot::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            _ = runtime.block_on(ended);
            runtime.shutdown_background();
        });
        let _running = running;
        handle.block_on(work)
    })
}

fn runtime() -> Result<tokio::runtime::Runtime, Failure> {
    let built = tokio::runtime::Builder::new_current_thread().enable_all().build();
    built.map_err(|error| Failure::new(Exit::Rejected, format!("cannot start the async runtime: {error}")))
}

/// A duration of at least a millisecond, as people write it: `500ms`, `30s`, `1h 30m`.
pub fn positive_duration(text: &str) -> Result<Duration, String> {
    let duration = match humantime::parse_duration(text) {
        Ok(duration) => duration,
        Err(_) if text.parse::<f64>().is_ok() => {
            return Err(format!("missing unit; use for example {text}s or {text}ms"));
        }
        Err(error) => return Err(format!("{error}; expected a duration such as 500ms, 30s or 1h 30m")),
    };
    if duration < Duration::from_millis(1) {
        return Err("the duration must be at least 1ms".to_owned());
    }
    Ok(duration)
}

/// The failure of an administrative request, without the client's advice for writes in doubt, which is to read the key.
pub(crate) fn administrative(error: Error) -> Failure {
    let message = match &error {
        Error::InDoubt(doubt) => doubt.cause(),
        Error::NotSent(NotSent::NoQuorum { .. }) => "the controller has no leader".to_owned(),
        other => other.to_string(),
    };
    Failure {
        message,
        ..error.into()
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        if let Error::NotSent(NotSent::Connect(error)) = error {
            return (*error).into();
        }
        let (exit, state) = match error.state() {
            generation_client::State::NotSent => (Exit::Unavailable, State::NotSent),
            generation_client::State::Rejected if matches!(error.code(), "condition_failed" | "out_of_bounds") => {
                (Exit::ConditionFailed, State::Rejected)
            }
            generation_client::State::Rejected => (Exit::Rejected, State::Rejected),
            generation_client::State::InDoubt => (Exit::InDoubt, State::InDoubt),
        };
        Self::new(exit, error.to_string())
            .with_code(error.code())
            .with_state(state)
    }
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Self {
        let exit = match error {
            ConnectError::Config(_) => Exit::Usage,
            _ => Exit::Unavailable,
        };
        Self::new(exit, error.to_string()).with_code(error.code())
    }
}

/// A node's address, with the default port if it has none.
pub(crate) fn with_port(address: &str) -> String {
    match address.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, DEFAULT_PORT).to_string(),
        Err(_) if address.contains(':') => address.to_owned(),
        Err(_) => format!("{address}:{DEFAULT_PORT}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use generation_client::InDoubt;
    use generation_client::Rejected;

    #[test]
    fn a_host_without_a_port_has_that_of_setup() {
        for (given, meant) in [
            ("db1.example", "db1.example:7400"),
            ("db1.example:1", "db1.example:1"),
            ("10.0.0.1", "10.0.0.1:7400"),
            ("fd00::1", "[fd00::1]:7400"),
            ("[fd00::1]", "[fd00::1]:7400"),
            ("[fd00::1]:1", "[fd00::1]:1"),
        ] {
            assert_eq!(with_port(given), meant);
        }
    }

    #[test]
    fn durations_need_a_unit_and_a_length() {
        assert_eq!(positive_duration("1m 30s"), Ok(Duration::from_secs(90)));
        assert_eq!(positive_duration("250ms"), Ok(Duration::from_millis(250)));
        for (text, part) in [
            ("30", "30s"),
            ("1.5", "unit"),
            ("0s", "1ms"),
            ("10us", "1ms"),
            ("soon", "30s"),
            ("-5s", "30s"),
            ("", "30s"),
        ] {
            let error = positive_duration(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn errors_end_with_the_exit_code_of_their_state() {
        let cases: [(Error, Exit, &str); 5] = [
            (
                Rejected::ConditionFailed { current: 7 }.into(),
                Exit::ConditionFailed,
                "condition_failed",
            ),
            (Rejected::NotANumber.into(), Exit::Rejected, "not_a_number"),
            (NotSent::NoQuorum { shard: 1 }.into(), Exit::Unavailable, "no_quorum"),
            (
                InDoubt::Timeout {
                    after: Duration::from_secs(1),
                }
                .into(),
                Exit::InDoubt,
                "timeout",
            ),
            (ConnectError::Config("x".to_owned()).into(), Exit::Usage, "config"),
        ];
        for (error, exit, code) in cases {
            let failure = Failure::from(error);
            assert_eq!((failure.exit, failure.code), (exit, code));
        }
    }
}
