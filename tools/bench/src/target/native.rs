//! Generation through `generation-client`, as an application uses it: one task per request on a single-threaded tokio runtime.
//!
//! Each connection of the benchmark is one client. The runtime runs on the generator's thread, so the generator's CPU time includes the
//! client's.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use generation_client::{
    Client, ClientConfig, Condition, Error, GetReply, NotSent, Op, Rejected, Relation, Transaction, WriteReply,
};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;

use super::{Completion, Connector, Failure, Outcome, Request, Target, TargetError, Token, resolve};

/// Where a cluster is: its `client.toml`.
#[derive(Clone, Debug)]
pub struct NativeConnector {
    /// The configuration file that `generation dev` writes.
    pub config: PathBuf,
}

impl Connector for NativeConnector {
    fn name(&self) -> String {
        "generation-client".to_owned()
    }

    fn connect(&self, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        let config = ClientConfig::load(&self.config).map_err(|error| TargetError::Settings(error.to_string()))?;
        let seed = config.seeds.first();
        let seed = seed.ok_or_else(|| TargetError::Settings(format!("{}: no seeds", self.config.display())))?;
        let addr = resolve(seed)?;
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(TargetError::Loop)?;
        let connect = |_| runtime.block_on(Client::builder().config(config.clone()).connect());
        let clients = (0..connections).map(connect).collect::<Result<Vec<_>, _>>();
        let clients = clients.map_err(|error| TargetError::Unreachable {
            name: self.name(),
            addr,
            message: error.to_string(),
        })?;
        Ok(Box::new(NativeTarget {
            exactly_once: clients.iter().map(Client::exactly_once).collect(),
            clients,
            submitted: Vec::new(),
            finished: Arc::default(),
            runtime,
        }))
    }
}

struct NativeTarget {
    clients: Vec<Client>,
    /// The same with sessions, for increments.
    exactly_once: Vec<Client>,
    /// Requests that have no task yet, with their connections.
    submitted: Vec<(usize, Token, Call)>,
    finished: Arc<Finished>,
    runtime: Runtime,
}

/// Completions that the generator has not taken yet.
#[derive(Default)]
struct Finished {
    completions: Mutex<Vec<Completion>>,
    first: Notify,
}

impl Finished {
    fn push(&self, completion: Completion) {
        let mut completions = self.completions.lock().unwrap_or_else(PoisonError::into_inner);
        if completions.is_empty() {
            self.first.notify_one();
        }
        completions.push(completion);
    }
}

/// A [`Request`] that owns its bytes.
enum Call {
    Get(Vec<u8>),
    Put {
        key: Vec<u8>,
        value: Vec<u8>,
        ttl_ms: u64,
        version: Option<u64>,
    },
    Transaction(Transaction),
    Incr(Vec<u8>),
    MultiGet(Vec<Vec<u8>>),
}

impl Call {
    fn of(request: &Request<'_>) -> Self {
        let put = |key: &[u8], value: &[u8], ttl_ms, version| Self::Put {
            key: key.to_vec(),
            value: value.to_vec(),
            ttl_ms,
            version,
        };
        match *request {
            Request::Get { key, .. } => Self::Get(key.to_vec()),
            Request::Put { key, value, ttl_ms } => put(key, value, ttl_ms, None),
            Request::PutIfVersion { key, value, version } => put(key, value, 0, Some(version)),
            Request::Transaction {
                keys: [first, second],
                value,
            } => Self::Transaction(
                Transaction::new()
                    .when(first, Condition::Version(Relation::NotEqual, u64::MAX))
                    .then(Op::put(first, value))
                    .then(Op::put(second, value)),
            ),
            Request::Incr { key } => Self::Incr(key.to_vec()),
            Request::MultiGet { keys, key_len } => Self::MultiGet(keys.chunks(key_len).map(<[u8]>::to_vec).collect()),
        }
    }

    async fn make(self, client: &Client) -> Outcome {
        match self {
            Self::Get(key) => read(client.get(key).await),
            Self::Put {
                key,
                value,
                ttl_ms,
                version,
            } => {
                let mut put = client.put(key, value);
                if ttl_ms > 0 {
                    put = put.ttl(Duration::from_millis(ttl_ms));
                }
                if let Some(version) = version {
                    put = put.if_version(version);
                }
                written(put.await)
            }
            Self::Transaction(transaction) => match client.transaction(&transaction).await {
                Ok(reply) if reply.succeeded => Outcome::Stored,
                Ok(_) => Outcome::Conflict,
                Err(error) => failed(&error),
            },
            Self::Incr(key) => written(client.incr(key, 1).await),
            Self::MultiGet(keys) => {
                let (mut hits, mut misses) = (0, 0);
                for reply in client.multi_get(keys).await {
                    match read(reply) {
                        Outcome::Hit { .. } => hits += 1,
                        Outcome::Miss => misses += 1,
                        failed => return failed,
                    }
                }
                Outcome::Multi { hits, misses }
            }
        }
    }
}

impl Target for NativeTarget {
    fn connections(&self) -> usize {
        self.clients.len()
    }

    fn submit(&mut self, connection: usize, token: Token, request: &Request<'_>) -> Result<(), TargetError> {
        self.submitted.push((connection, token, Call::of(request)));
        Ok(())
    }

    /// The client sends while its runtime runs, which is in [`Target::poll`].
    fn flush(&mut self) -> Result<(), TargetError> {
        Ok(())
    }

    fn poll(&mut self, wait: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        self.runtime.block_on(async {
            // Inside the runtime, as an application's tasks are. From outside, each would cost a wake-up and run behind the client's.
            for (connection, token, call) in self.submitted.drain(..) {
                let clients = if matches!(call, Call::Incr(_)) {
                    &self.exactly_once
                } else {
                    &self.clients
                };
                let (client, finished) = (clients[connection].clone(), Arc::clone(&self.finished));
                tokio::spawn(async move {
                    let outcome = call.make(&client).await;
                    finished.push(Completion {
                        token,
                        connection,
                        outcome,
                    });
                });
            }
            if !wait.is_zero() {
                // Either way the completions are taken next.
                let _ = tokio::time::timeout(wait, self.finished.first.notified()).await;
            }
            // Resumes after the ready tasks have run and the sockets were polled.
            tokio::task::yield_now().await;
        });
        completions.append(&mut self.finished.completions.lock().unwrap_or_else(PoisonError::into_inner));
        Ok(())
    }
}

impl Drop for NativeTarget {
    fn drop(&mut self) {
        for client in &self.clients {
            self.runtime.block_on(client.close());
        }
    }
}

fn read(reply: Result<GetReply, Error>) -> Outcome {
    match reply {
        Ok(reply) => reply
            .entry
            .map_or(Outcome::Miss, |entry| Outcome::Hit { version: entry.version }),
        Err(error) => failed(&error),
    }
}

fn written(reply: Result<WriteReply, Error>) -> Outcome {
    reply.map_or_else(|error| failed(&error), |_| Outcome::Stored)
}

fn failed(error: &Error) -> Outcome {
    Outcome::Failed(match error {
        Error::Rejected(Rejected::ConditionFailed { .. }) => return Outcome::Conflict,
        Error::Rejected(Rejected::OutOfMemory) => Failure::OutOfMemory,
        Error::Rejected(_) => Failure::Rejected,
        Error::NotSent(NotSent::Busy { .. }) => Failure::Busy,
        Error::NotSent(_) => Failure::Unavailable,
        _ => Failure::InDoubt,
    })
}
