//! Generation through `generation-client`, as an application uses it: a task for each request in flight, on a single-threaded tokio runtime.
//!
//! Each connection of the benchmark is one client. The runtime runs on the generator's thread, so the generator's CPU time includes the
//! client's.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use generation_client::cache::{Cache, CacheError, LoadError, Raw};
use generation_client::{
    Client, ClientConfig, Condition, Consistency, Error, GetReply, NotSent, Op, Rejected, Relation, Transaction,
    WriteReply,
};

use super::options::{ClientOptions, ReadLevel};
use super::tasks::{self, Library, Tasks};
use super::{Completion, Connector, Failure, Outcome, Request, Target, TargetError, Token, resolve, resp};
use crate::workload::WorkloadSpec;

/// Where a cluster is: its `client.toml`.
#[derive(Clone, Debug)]
pub struct NativeConnector {
    /// The configuration file that `generation dev` writes.
    pub config: PathBuf,
    /// The clients' options.
    pub options: ClientOptions,
}

impl Connector for NativeConnector {
    fn options(&self) -> ClientOptions {
        self.options
    }

    fn name(&self) -> String {
        "generation-client".to_owned()
    }

    fn check(&self, _: &WorkloadSpec) -> Result<(), TargetError> {
        Ok(())
    }

    fn connect(&self, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        let config = ClientConfig::load(&self.config).map_err(|error| TargetError::Settings(error.to_string()))?;
        let seed = config.seeds.first();
        let seed = seed.ok_or_else(|| TargetError::Settings(format!("{}: no seeds", self.config.display())))?;
        let addr = resolve(seed)?;
        let runtime = tasks::runtime()?;
        let connect = |_| {
            let mut builder = Client::builder()
                .config(config.clone())
                .consistency(match self.options.reads {
                    None | Some(ReadLevel::Linearizable) => Consistency::Linearizable,
                    Some(ReadLevel::Session) => Consistency::ReadYourWrites,
                    Some(ReadLevel::Stale { max_age_ms }) => {
                        Consistency::Stale(Duration::from_millis(max_age_ms.into()))
                    }
                });
            if let Some(mib) = self.options.near_cache_mib {
                builder = builder.near_cache([crate::workload::KEY_PREFIX], usize::from(mib) << 20);
            }
            runtime
                .block_on(builder.connect())
                .map(|client| client.in_database(self.options.database))
        };
        let clients = (0..connections).map(connect).collect::<Result<Vec<_>, _>>();
        let clients = clients.map_err(|error| TargetError::Unreachable {
            name: self.name(),
            addr,
            message: error.to_string(),
        })?;
        let exactly_once: Vec<_> = clients.iter().map(Client::exactly_once).collect();
        let caching = clients.iter().filter(|_| self.options.get_or_load);
        let clients = Clients {
            caches: caching.map(|client| client.cache("")).collect(),
            ordinary: if self.options.exactly_once {
                exactly_once.clone()
            } else {
                clients
            },
            exactly_once,
            first_refusal: OnceLock::new(),
        };
        Ok(Box::new(NativeTarget(Tasks::new(runtime, clients))))
    }
}

struct NativeTarget(Tasks<Clients>);

/// The clients, by connection.
struct Clients {
    ordinary: Vec<Client>,
    /// The same with sessions, for increments.
    exactly_once: Vec<Client>,
    /// Their typed caches, if gets use those.
    caches: Vec<Cache<Raw>>,
    first_refusal: OnceLock<String>,
}

/// A [`Request`] that owns its bytes.
enum Call {
    Get(Vec<u8>),
    /// The read of a compare-and-swap, which needs the current version.
    GetVersion(Vec<u8>),
    Put {
        key: Vec<u8>,
        value: Vec<u8>,
        ttl_ms: u64,
        version: Option<u64>,
    },
    Transaction(Box<Transaction>),
    Delete(Vec<u8>),
    Incr(Vec<u8>),
    MultiGet(Vec<Vec<u8>>),
    Command {
        key: Vec<u8>,
        encoded: Vec<u8>,
    },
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
            Request::Command(words) => {
                let mut encoded = Vec::new();
                resp::push_command(&mut encoded, words.iter());
                Self::Command {
                    key: words.key().to_vec(),
                    encoded,
                }
            }
            Request::Get { key, version: true } => Self::GetVersion(key.to_vec()),
            Request::Get { key, .. } => Self::Get(key.to_vec()),
            Request::Put { key, value, ttl_ms } => put(key, value, ttl_ms, None),
            Request::PutIfVersion { key, value, version } => put(key, value, 0, Some(version)),
            Request::Transaction {
                keys: [first, second],
                value,
            } => Self::Transaction(Box::new(
                Transaction::new()
                    .when(first, Condition::Version(Relation::NotEqual, u64::MAX))
                    .then(Op::put(first, value))
                    .then(Op::put(second, value)),
            )),
            Request::Delete { key } => Self::Delete(key.to_vec()),
            Request::Incr { key } => Self::Incr(key.to_vec()),
            Request::MultiGet { keys, key_len } => Self::MultiGet(keys.chunks(key_len).map(<[u8]>::to_vec).collect()),
        }
    }
}

impl Library for Clients {
    type Call = Call;

    /// `send` spares the allocation that awaiting a request makes. The longer futures are boxed, so that they do not enlarge every task.
    async fn make(&self, connection: usize, call: Call) -> Outcome {
        let client = &self.ordinary[connection];
        match call {
            Call::Get(key) => match self.caches.get(connection) {
                Some(cache) => get_or_load(cache, &key).await,
                None => read(client.get(key).send().await),
            },
            Call::GetVersion(key) => read(client.get(key).linearizable().send().await),
            Call::Put {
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
                written(put.send().await)
            }
            Call::Transaction(transaction) => match client.transaction(&transaction).await {
                Ok(reply) if reply.succeeded => Outcome::Stored,
                Ok(_) => Outcome::Conflict,
                Err(error) => failed(&error),
            },
            Call::Command { key, encoded } => {
                let key = Some(&key[..]).filter(|key| !key.is_empty());
                let (outcome, refusal) = match Box::pin(client.encoded(&encoded, key).resp2().send()).await {
                    Ok(reply) => resp::outcome_of(&reply),
                    Err(error @ Error::Rejected(_)) => (failed(&error), Some(error.to_string())),
                    Err(error) => (failed(&error), None),
                };
                if let Some(text) = refusal {
                    self.first_refusal.get_or_init(|| text);
                }
                outcome
            }
            Call::Delete(key) => written(client.delete(key).await),
            Call::Incr(key) => written(self.exactly_once[connection].incr(key, 1).await),
            Call::MultiGet(keys) => {
                let mut hits = 0;
                let mut misses = 0;
                for reply in client.multi_get(keys).await {
                    match read(reply) {
                        Outcome::Hit { .. } | Outcome::NearHit => hits += 1,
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
        self.0.library.ordinary.len()
    }

    fn submit(&mut self, connection: usize, token: Token, request: &Request<'_>) -> Result<(), TargetError> {
        self.0.submit(connection, token, Call::of(request));
        Ok(())
    }

    fn first_refusal(&self) -> Option<String> {
        self.0.library.first_refusal.get().cloned()
    }

    /// The client sends while its runtime runs, which is in [`Target::poll`].
    fn flush(&mut self) -> Result<(), TargetError> {
        Ok(())
    }

    fn poll(&mut self, wait: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        self.0.poll(wait, completions);
        Ok(())
    }
}

impl Drop for NativeTarget {
    fn drop(&mut self) {
        for client in &self.0.library.ordinary {
            self.0.runtime.block_on(client.close());
        }
    }
}

async fn get_or_load(cache: &Cache<Raw>, key: &[u8]) -> Outcome {
    let mut outcome = Outcome::Hit { version: 0 };
    let mut call = Box::pin(cache.get_or_load(key, || {
        outcome = Outcome::Miss;
        std::future::ready(Ok::<_, Infallible>(Bytes::copy_from_slice(key)))
    }));
    let result = match call.as_mut().now_or_never() {
        // It has waited for no node.
        Some(Ok(_)) => return Outcome::NearHit,
        Some(failure) => failure,
        None => call.as_mut().await,
    };
    drop(call);
    match result {
        Ok(_) => outcome,
        Err(LoadError::Cache(CacheError::Request(error))) => failed(&error),
        Err(_) => Outcome::Failed(Failure::Rejected),
    }
}

fn read(reply: Result<GetReply, Error>) -> Outcome {
    match reply {
        Ok(reply) if reply.meta.is_near && reply.entry.is_some() => Outcome::NearHit,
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
