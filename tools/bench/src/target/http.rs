//! Generation's HTTP API, over a pool of HTTP/1.1 connections.
//!
//! A connection carries one request at a time, and the wait for a free one is part of the latency. Nothing is retried, no redirect is
//! followed, and no proxy of the environment is used. All requests of one generator thread share a session.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::{Client, Method, RequestBuilder, Url};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::options::{ClientOptions, ReadLevel};
use super::tasks::{self, Library, Tasks};
use super::tls::{TlsFiles, client_config};
use super::{
    CONNECT_TIMEOUT, Completion, Connector, Failure, Outcome, Request, Target, TargetError, Token, excerpt,
    no_commands, resolve,
};

/// Most bytes of a response that are kept to be parsed.
const MAX_BODY_BYTES: usize = 64 << 20;

/// The address of the API, and how to use it.
#[derive(Clone)]
pub struct HttpConnector {
    /// `host:port`.
    pub addr: String,
    /// The path in front of `/v1`, without a final slash.
    pub path: String,
    /// Files for TLS, if it is to be used.
    pub tls: Option<TlsFiles>,
    /// The bearer token.
    pub token: Option<String>,
    /// The client's options.
    pub options: ClientOptions,
}

impl Connector for HttpConnector {
    fn name(&self) -> String {
        format!("generation-{}", self.scheme())
    }

    fn options(&self) -> ClientOptions {
        self.options
    }

    fn connect(&self, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        let addr = resolve(&self.addr)?;
        let unusable =
            |error: &dyn std::error::Error| TargetError::Settings(format!("cannot use {}: {error}", self.addr));
        let mut base = Url::parse(&format!("{}://{}{}/v1/", self.scheme(), self.addr, self.path))
            .map_err(|error| unusable(&error))?;
        let tls = self.tls.clone().unwrap_or_default();
        if let Some(name) = &tls.server_name {
            base.set_host(Some(name)).map_err(|error| unusable(&error))?;
        }
        if base.domain().is_none() && tls.server_name.is_some() {
            return Err(TargetError::Settings(
                "over HTTPS, --server-name must be a DNS name".to_owned(),
            ));
        }
        let client = Client::builder()
            .use_preconfigured_tls(Arc::unwrap_or_clone(client_config(&tls)?))
            .resolve(base.host_str().unwrap_or_default(), addr)
            .http1_only()
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .build()
            .map_err(|error| unusable(&error))?;
        let api = ApiClient {
            client,
            free: Semaphore::new(connections),
            session: Mutex::default(),
            first_refusal: OnceLock::new(),
            connector: self.clone(),
            base,
        };
        let runtime = tasks::runtime()?;
        let opening = (0..connections).map(|_| api.open(addr));
        runtime.block_on(futures_util::future::try_join_all(opening))?;
        Ok(Box::new(HttpTarget {
            connections,
            tasks: Tasks::new(runtime, api),
        }))
    }
}

impl HttpConnector {
    const fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }
}

/// The form of a successful response.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reply {
    Value,
    Written,
    Deleted,
    Transaction,
    Batch,
}

/// The newest session token of each shard: its epoch and index.
#[derive(Default)]
struct Session(BTreeMap<u16, (u32, u64)>);

impl Session {
    fn observe(&mut self, tokens: &str) {
        let parse = |token: &str| {
            let mut fields = token.trim().split('.');
            Some((
                fields.next()?.parse().ok()?,
                fields.next()?.parse().ok()?,
                fields.next()?.parse().ok()?,
            ))
        };
        for (shard, epoch, index) in tokens.split(',').filter_map(parse) {
            let newest = self.0.entry(shard).or_default();
            *newest = (epoch, index).max(*newest);
        }
    }

    fn token(&self) -> String {
        let tokens = self
            .0
            .iter()
            .map(|(shard, (epoch, index))| format!("{shard}.{epoch}.{index}"));
        tokens.collect::<Vec<_>>().join(",")
    }
}

/// The connections and the session of one generator thread.
struct ApiClient {
    client: Client,
    free: Semaphore,
    session: Mutex<Session>,
    first_refusal: OnceLock<String>,
    connector: HttpConnector,
    base: Url,
}

impl ApiClient {
    /// Opens a connection with a read, which also checks the path and the credentials.
    async fn open(&self, addr: SocketAddr) -> Result<(), TargetError> {
        let name = self.connector.name();
        let read = async {
            let response = self
                .request(Method::GET, "kv/k", "")
                .timeout(2 * CONNECT_TIMEOUT)
                .send()
                .await?;
            Ok::<_, reqwest::Error>((response.status().as_u16(), body(response).await?))
        };
        match read.await {
            Ok((200 | 409 | 429 | 503, _)) => Ok(()),
            Ok((404, body)) if is_miss(&body) => Ok(()),
            Ok((status, body)) => Err(TargetError::Protocol {
                name,
                addr,
                message: format!("{}; check the URL and the token", self.refusal(status, &body)),
            }),
            Err(error) => {
                let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
                let message = super::stream::describe_tls(causes.last().map_or_default(ToString::to_string));
                Err(TargetError::Unreachable { name, addr, message })
            }
        }
    }

    /// Describes an error response, without the token that a proxy may have repeated in it.
    fn refusal(&self, status: u16, body: &[u8]) -> String {
        let mut text = format!("HTTP {status} {}", String::from_utf8_lossy(body));
        if let Some(token) = &self.connector.token {
            text = text.replace(token, "***");
        }
        excerpt(&text)
    }

    fn request(&self, method: Method, route: &str, query: &str) -> RequestBuilder {
        let url = format!(
            "{}{route}?database={}{query}",
            self.base, self.connector.options.database
        );
        let request = self.client.request(method, url);
        match &self.connector.token {
            Some(token) => request.bearer_auth(token),
            None => request,
        }
    }

    fn read(&self, method: Method, route: &str, level: Option<ReadLevel>) -> RequestBuilder {
        let mut query = level.map_or_else(String::new, |level| format!("&consistency={level}"));
        let token = self.session.lock().unwrap_or_else(PoisonError::into_inner).token();
        if level == Some(ReadLevel::Session) && !token.is_empty() {
            query.extend(["&session_token=", &token]);
        }
        self.request(method, route, &query)
    }

    fn write(&self, method: Method, route: &str, query: &str) -> RequestBuilder {
        let request = self.request(method, route, query);
        if self.connector.options.exactly_once {
            request.header("Idempotency-Key", format!("{:032x}", rand::random::<u128>()))
        } else {
            request
        }
    }

    fn encode(&self, request: &Request<'_>) -> Result<(RequestBuilder, Reply), TargetError> {
        let route = |name, key| {
            format!(
                "{name}/{}",
                percent_encoding::percent_encode(key, percent_encoding::NON_ALPHANUMERIC)
            )
        };
        let reads = self.connector.options.reads;
        Ok(match *request {
            Request::Get { key, version } => {
                let level = if version { Some(ReadLevel::Linearizable) } else { reads };
                (self.read(Method::GET, &route("kv", key), level), Reply::Value)
            }
            Request::Put { key, value, ttl_ms } => {
                let query = if ttl_ms > 0 {
                    format!("&ttl={ttl_ms}ms")
                } else {
                    String::new()
                };
                (
                    self.write(Method::PUT, &route("kv", key), &query).body(value.to_vec()),
                    Reply::Written,
                )
            }
            Request::PutIfVersion { key, value, version } => {
                let put = self.write(Method::PUT, &route("kv", key), "").body(value.to_vec());
                (put.header("If-Match", format!("\"{version}\"")), Reply::Written)
            }
            Request::Delete { key } => (self.write(Method::DELETE, &route("kv", key), ""), Reply::Deleted),
            Request::Incr { key } => (self.write(Method::POST, &route("incr", key), ""), Reply::Written),
            Request::Transaction { keys, value } => {
                let keys = keys.map(|key| STANDARD.encode(key));
                let value = STANDARD.encode(value);
                let comparison = json!({"key_b64": keys[0], "version": u64::MAX.to_string(), "is": "not_equal"});
                let puts = keys.map(|key| json!({"op": "put", "key_b64": key, "value_b64": value}));
                let body = json!({"compare": [comparison], "then": puts}).to_string();
                (self.write(Method::POST, "txn", "").body(body), Reply::Transaction)
            }
            Request::MultiGet { keys, key_len } => {
                let gets: Vec<_> = keys
                    .chunks(key_len)
                    .map(|key| json!({"op": "get", "key_b64": STANDARD.encode(key)}))
                    .collect();
                let body = json!({"operations": gets}).to_string();
                (self.read(Method::POST, "batch", reads).body(body), Reply::Batch)
            }
            Request::Command(_) => return Err(no_commands(&self.connector.name())),
        })
    }

    fn observe(&self, tokens: Option<&str>) {
        if let (Some(tokens), Some(ReadLevel::Session)) = (tokens, self.connector.options.reads) {
            self.session
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .observe(tokens);
        }
    }

    async fn call(&self, request: RequestBuilder, reply: Reply) -> reqwest::Result<Outcome> {
        let _connection = self.free.acquire().await;
        let response = request.send().await?;
        let header = |name| response.headers().get(name)?.to_str().ok();
        self.observe(header("generation-session-token"));
        let version = header("etag").and_then(|tag| tag.trim_start_matches("W/").trim_matches('"').parse().ok());
        let status = response.status().as_u16();
        let body = body(response).await?;
        let outcome = match (status, reply) {
            (200, Reply::Value) => {
                version.map_or(Outcome::Failed(Failure::Rejected), |version| Outcome::Hit { version })
            }
            (200..=299, Reply::Written | Reply::Deleted) => Outcome::Stored,
            (200, Reply::Transaction) => match parse(&body)["succeeded"].as_bool() {
                Some(true) => Outcome::Stored,
                Some(false) => Outcome::Conflict,
                None => Outcome::Failed(Failure::InDoubt),
            },
            // Its body has values, so it is no error text.
            (200, Reply::Batch) => return Ok(self.batch(&parse(&body))),
            (404, Reply::Value | Reply::Deleted) if is_miss(&body) => Outcome::Miss,
            (412, _) => Outcome::Conflict,
            (429, _) => Outcome::Failed(Failure::Busy),
            (503, _) => Outcome::Failed(Failure::Unavailable),
            (507, _) => Outcome::Failed(Failure::OutOfMemory),
            (410 | 500.., _) => Outcome::Failed(Failure::InDoubt),
            _ => Outcome::Failed(Failure::Rejected),
        };
        if matches!(outcome, Outcome::Failed(_)) {
            self.first_refusal.get_or_init(|| self.refusal(status, &body));
        }
        Ok(outcome)
    }

    fn batch(&self, body: &Value) -> Outcome {
        let Some(results) = body["results"].as_array() else {
            return Outcome::Failed(Failure::Rejected);
        };
        let mut hits = 0;
        let mut misses = 0;
        for result in results {
            self.observe(result["session_token"].as_str());
            match result["found"].as_bool() {
                Some(true) => hits += 1,
                Some(false) => misses += 1,
                None if result["error"]["state"] == "not_sent" => return Outcome::Failed(Failure::Unavailable),
                None => return Outcome::Failed(Failure::Rejected),
            }
        }
        Outcome::Multi { hits, misses }
    }
}

/// Reads a response to its end.
async fn body(mut response: reqwest::Response) -> reqwest::Result<Vec<u8>> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk[..chunk.len().min(MAX_BODY_BYTES - body.len())]);
    }
    Ok(body)
}

fn parse(body: &[u8]) -> Value {
    serde_json::from_slice(body).unwrap_or_default()
}

/// Tells a missing key from a missing route.
fn is_miss(body: &[u8]) -> bool {
    parse(body)["error"]["code"] == "not_found"
}

impl Library for ApiClient {
    type Call = (RequestBuilder, Reply);

    async fn make(&self, _: usize, (request, reply): Self::Call) -> Outcome {
        match self.call(request, reply).await {
            Ok(outcome) => outcome,
            Err(error) if error.is_connect() => Outcome::Failed(Failure::Unavailable),
            Err(_) => Outcome::Failed(Failure::ConnectionLost),
        }
    }
}

struct HttpTarget {
    connections: usize,
    tasks: Tasks<ApiClient>,
}

impl Target for HttpTarget {
    fn connections(&self) -> usize {
        self.connections
    }

    fn submit(&mut self, connection: usize, token: Token, request: &Request<'_>) -> Result<(), TargetError> {
        let call = self.tasks.library.encode(request)?;
        self.tasks.submit(connection, token, call);
        Ok(())
    }

    /// Requests leave while the runtime runs, which is in [`Target::poll`].
    fn flush(&mut self) -> Result<(), TargetError> {
        Ok(())
    }

    fn poll(&mut self, wait: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        self.tasks.poll(wait, completions);
        Ok(())
    }

    fn first_refusal(&self) -> Option<String> {
        self.tasks.library.first_refusal.get().cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_carry_the_newest_tokens_and_each_write_its_own_idempotency_key() {
        let tls = Arc::unwrap_or_clone(client_config(&TlsFiles::default()).unwrap());
        let options = ClientOptions {
            reads: Some(ReadLevel::Session),
            exactly_once: true,
            ..ClientOptions::in_database(2)
        };
        let api = ApiClient {
            client: Client::builder().use_preconfigured_tls(tls).build().unwrap(),
            free: Semaphore::new(0),
            session: Mutex::default(),
            first_refusal: OnceLock::new(),
            connector: HttpConnector {
                addr: String::new(),
                path: String::new(),
                tls: None,
                token: None,
                options,
            },
            base: "http://localhost/v1/".parse().unwrap(),
        };
        api.observe(Some("1.1.18,0.2.5"));
        api.observe(Some("1.1.9"));
        let encode = |request| api.encode(&request).unwrap().0.build().unwrap();
        let read = encode(Request::Get {
            key: b"k",
            version: false,
        });
        assert_eq!(
            read.url().query(),
            Some("database=2&consistency=session&session_token=0.2.5,1.1.18")
        );
        let key = || encode(Request::Incr { key: b"c" }).headers()["idempotency-key"].clone();
        assert_ne!(key(), key());
    }
}
