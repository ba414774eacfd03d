//! One connection: how it is made, how long the server may be silent, and what its errors mean.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_postgres::config::SslMode as Negotiation;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{FromSqlOwned, ToSql, Type};
use tokio_postgres::{Client, Row};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::settings::{PROGRESS_TIMEOUT, Server, Settings};
use super::tls::SslMode;
use super::{passfile, tls};
use crate::Error;
use crate::destination::common::{blocking, corrupt, with_causes};

/// How long a connection that is no longer needed may take to close in good order.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts a transaction. The settings are local to it, so they do not leak through a connection pooler. A `COPY` lasts as long as a
/// rate limit makes it, and a commit must be durable. `transaction_timeout` exists from PostgreSQL 17.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED;
    SET LOCAL statement_timeout = 0;
    SET LOCAL idle_in_transaction_session_timeout = 0;
    SELECT set_config('transaction_timeout', '0', true) WHERE current_setting('transaction_timeout', true) IS NOT NULL;
    SET LOCAL lock_timeout = '60s';
    SELECT set_config('synchronous_commit', 'local', true) WHERE current_setting('synchronous_commit') = 'off'";

/// The remedy for a server that fails the default check of another host.
const UNVERIFIED: &str = "another host needs TLS with a certificate for its name. Name its certificate authority with \
    ?sslrootcert=FILE, or accept the risk with ?sslmode=require (no verification) or ?sslmode=disable (no encryption)";

type Parameters<'a> = &'a [(&'a (dyn ToSql + Sync), Type)];

/// A connection. Dropping it rolls back its transaction. It displays as the destination.
pub(super) struct Session {
    client: Client,
    settings: Arc<Settings>,
    /// Ends the task that drives the socket.
    _alive: oneshot::Sender<()>,
}

impl Session {
    /// Connects to the first server that accepts.
    pub(super) async fn connect(settings: &Arc<Settings>) -> Result<Self, Error> {
        let mut failure = None;
        for index in 0..settings.servers.len() {
            match timeout(settings.connect_timeout, Self::connect_to(settings, index)).await {
                Ok(Ok(session)) => return Ok(session),
                Ok(Err(error)) => failure = Some(error),
                Err(_) => failure = Some(silent(settings, settings.connect_timeout)),
            }
        }
        Err(failure.expect("invariant: there is at least one server"))
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    pub(super) async fn begin(&self) -> Result<(), Error> {
        self.execute(BEGIN).await
    }

    pub(super) async fn commit(&self) -> Result<(), Error> {
        self.execute("COMMIT").await
    }

    /// Runs statements without parameters.
    pub(super) async fn execute(&self, statements: &str) -> Result<(), Error> {
        self.wait(self.client.batch_execute(statements)).await
    }

    /// The statement has no name: a named one can outlive its transaction, and a connection pooler then hands it to another client.
    pub(super) async fn query(&self, statement: &str, parameters: Parameters<'_>) -> Result<Vec<Row>, Error> {
        self.wait(self.client.query_typed(statement, parameters)).await
    }

    /// The first column of the first row, if there is one.
    pub(super) async fn value<T: FromSqlOwned>(
        &self,
        statement: &str,
        parameters: Parameters<'_>,
    ) -> Result<Option<T>, Error> {
        let rows = self.query(statement, parameters).await?;
        let value = rows.first().map(|row| row.try_get(0));
        value.transpose().map_err(|error| self.failed(&error))
    }

    /// Waits for one step of the server, for at most [`PROGRESS_TIMEOUT`].
    pub(super) async fn wait<T>(
        &self,
        step: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, Error> {
        self.timed(step).await?.map_err(|error| self.failed(&error))
    }

    /// Like [`Self::wait`], but leaves the step's own error to the caller.
    pub(super) async fn timed<T>(&self, step: impl Future<Output = T>) -> Result<T, Error> {
        timeout(PROGRESS_TIMEOUT, step)
            .await
            .map_err(|_| silent(&self.settings, PROGRESS_TIMEOUT))
    }

    pub(super) fn failed(&self, error: &tokio_postgres::Error) -> Error {
        classify(&self.settings, error)
    }

    async fn connect_to(settings: &Arc<Settings>, index: usize) -> Result<Self, Error> {
        let server = &settings.servers[index];
        let mode = server.ssl_mode(settings.tls.mode);
        // The files are read for each connection, so that a long-running node follows their rotation.
        let shared = Arc::clone(settings);
        let (tls, password) = blocking(move || {
            let password = shared
                .password
                .clone()
                .or_else(|| passfile::find(&shared, &shared.servers[index]));
            Ok((MakeRustlsConnect::new(tls::config(&shared.tls, mode)?), password))
        })
        .await?;

        let (first, second) = match mode {
            SslMode::Disable => (Negotiation::Disable, None),
            SslMode::Allow => (Negotiation::Disable, Some(Negotiation::Require)),
            SslMode::Prefer => (Negotiation::Prefer, Some(Negotiation::Disable)),
            SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => (Negotiation::Require, None),
        };
        let attempt = |negotiation| Self::attempt(settings, server, negotiation, password.as_deref(), tls.clone());
        let wrong_transport = |error: &tokio_postgres::Error| {
            is_tls(error) || error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
        };
        let result = match (attempt(first).await, second) {
            (Err(error), Some(second)) if wrong_transport(&error) => match attempt(second).await {
                Err(again) if wrong_transport(&again) => Err(error),
                other => other,
            },
            (result, _) => result,
        };
        result.map_err(|error| {
            if is_tls(&error) && mode == SslMode::VerifyFull && settings.tls.mode.is_none() {
                Error::Refused(format!("{settings}: {}; {UNVERIFIED}", with_causes(&error)))
            } else {
                classify(settings, &error)
            }
        })
    }

    async fn attempt(
        settings: &Arc<Settings>,
        server: &Server,
        negotiation: Negotiation,
        password: Option<&[u8]>,
        tls: MakeRustlsConnect,
    ) -> Result<Self, tokio_postgres::Error> {
        let mut config = settings.config.clone();
        config.host(&server.host).port(server.port).ssl_mode(negotiation);
        if let Some(password) = password {
            config.password(password);
        }
        let (client, connection) = config.connect(tls).await?;
        let (alive, dropped) = oneshot::channel();
        tokio::spawn(async move {
            // Left alone, the connection would read an abandoned COPY to its end, or wait for a dead server for ever.
            let abandoned = async {
                dropped.await.ok();
                tokio::time::sleep(CLOSE_TIMEOUT).await;
            };
            tokio::select! {
                result = connection => if let Err(error) = result {
                    tracing::debug!(error = with_causes(&error), "a connection to PostgreSQL ended");
                },
                () = abandoned => {}
            }
        });
        Ok(Self {
            client,
            settings: Arc::clone(settings),
            _alive: alive,
        })
    }
}

impl fmt::Display for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.settings.fmt(f)
    }
}

fn silent(place: &Settings, time: Duration) -> Error {
    Error::Unavailable(format!(
        "{place} has not answered for {} s; check the server and the network",
        time.as_secs()
    ))
}

/// The driver shows the kind of an error only in its text.
fn is_tls(error: &tokio_postgres::Error) -> bool {
    error.to_string().contains("TLS handshake")
}

fn classify(place: &Settings, error: &tokio_postgres::Error) -> Error {
    const CREDENTIALS: &str = "check the user, the password (PGPASSWORD or ~/.pgpass) and the server's pg_hba.conf";
    let Some(db) = error.as_db_error() else {
        let message = format!("{place}: {}", with_causes(error));
        return if is_tls(error) || message.contains("received fatal alert") {
            Error::Refused(format!("{message}; check sslmode, sslrootcert and sslcert"))
        } else if matches!(
            error.to_string().as_str(),
            "authentication error" | "invalid configuration"
        ) {
            Error::Refused(format!("{message}; {CREDENTIALS}"))
        } else {
            Error::Unavailable(format!("{message}; check that the server runs and can be reached"))
        };
    };
    // The detail is left out, because it can quote a row. The codes are those of appendix A of PostgreSQL's manual.
    let message = format!("{place}: {}", db.message());
    match db.code().code() {
        "28000" | "28P01" => Error::Refused(format!("{message}; {CREDENTIALS}")),
        "42501" => Error::Refused(format!(
            "{message}; the user must own the schema or be allowed to create it"
        )),
        "25006" => Error::Refused(format!("{message}; connect to a primary that accepts writes")),
        "53100" => Error::Refused(format!(
            "{message}; make room, for example with `generation backup prune`"
        )),
        "2BP01" => Error::Refused(format!("{message}; drop the views that name this backup's table")),
        "3D000" => Error::Usage(format!("{message}; create the database, or name another")),
        "42P07" | "42710" => Error::Usage(format!("{message}; choose a schema of its own with ?schema=NAME")),
        "55P03" => Error::Unavailable(format!(
            "{message}; a backup, a restore or a query uses the table, so try later"
        )),
        "42P01" | "42703" | "XX001" | "XX002" => corrupt(place, db.message()),
        code => Error::Unavailable(format!("{message} (SQLSTATE {code}); see the server's log")),
    }
}
