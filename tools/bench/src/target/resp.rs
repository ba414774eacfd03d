//! Redis and Valkey over RESP2: one server, or the masters of a cluster.
//!
//! In a cluster each connection stands for one stream to every master; a request goes to the master of
//! its key's slot, as a cluster client does. A `MOVED` reply corrects the slot table.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use redis_protocol::resp2::decode::decode_range;
use redis_protocol::resp2::types::RangeFrame;

use super::cluster::{Cluster, Layout, Place, SLOTS};
use super::options::ClientOptions;
use super::stream::{Expected, StreamProtocol, StreamTarget, Tls};
use super::tls::{TlsFiles, client_config};
use super::{Completion, Connector, Failure, Outcome, Request, Target, TargetError, Token, resolve, try_requests};
use crate::workload::WorkloadSpec;

/// RESP2, as redis and valkey speak it by default.
#[derive(Debug, Default)]
pub struct Resp {
    /// Whether keys may be somewhere else. Where they may not, a `MOVED` ends the run instead of failing two keys of three.
    in_cluster: bool,
    /// The last `MOVED`: slot and new address.
    moved: Option<(u16, String)>,
    options: RespOptions,
    first_refusal: Option<String>,
}

/// What a client sends beyond plain commands.
#[derive(Clone, Debug, Default)]
pub struct RespOptions {
    /// Sent with `AUTH` on each connection.
    pub password: Option<String>,
    /// Sent with the password.
    pub user: Option<String>,
    /// Chosen with `SELECT` on each connection, unless it is 0.
    pub database: u8,
    /// Each write is followed by `WAIT 1 0`, and ends when a replica has it.
    pub waits_for_replica: bool,
    /// Each increment is an `EVAL` of a rate limit: `INCR`, and `PEXPIRE` for a new counter.
    pub rate_limit: bool,
}

const RATE_LIMIT: &[u8] =
    b"local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end return n";

fn push_number(out: &mut Vec<u8>, mut number: u64) {
    let mut digits = [0_u8; 20];
    let mut at = digits.len();
    loop {
        at -= 1;
        digits[at] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            break;
        }
    }
    out.extend_from_slice(&digits[at..]);
}

fn push_bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    out.push(b'$');
    push_number(out, bytes.len() as u64);
    out.extend_from_slice(b"\r\n");
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

pub(super) fn push_command<'a>(out: &mut Vec<u8>, words: impl ExactSizeIterator<Item = &'a [u8]>) {
    out.push(b'*');
    push_number(out, words.len() as u64);
    out.extend_from_slice(b"\r\n");
    for word in words {
        push_bulk(out, word);
    }
}

impl StreamProtocol for Resp {
    fn first_refusal(&self) -> Option<String> {
        self.first_refusal.clone()
    }

    fn encode(&mut self, request: &Request<'_>, out: &mut Vec<u8>) -> Result<Expected, &'static str> {
        match *request {
            // WATCH holds a connection from the read to the write, so that nothing can be pipelined behind it.
            Request::Get { version: true, .. } | Request::PutIfVersion { .. } => {
                return Err("compare-and-swap by version");
            }
            Request::Get { key, version: false } => {
                out.extend_from_slice(b"*2\r\n$3\r\nGET\r\n");
                push_bulk(out, key);
            }
            Request::Put { key, value, ttl_ms } => {
                let head: &[u8] = if ttl_ms == 0 {
                    b"*3\r\n$3\r\nSET\r\n"
                } else {
                    b"*5\r\n$3\r\nSET\r\n"
                };
                out.extend_from_slice(head);
                push_bulk(out, key);
                push_bulk(out, value);
                if ttl_ms > 0 {
                    out.extend_from_slice(b"$2\r\nPX\r\n");
                    push_bulk(out, ttl_ms.to_string().as_bytes());
                }
            }
            Request::Command(words) => push_command(out, words.iter()),
            Request::Transaction { .. } => return Err("transaction with a comparison"),
            Request::Delete { key } => {
                out.extend_from_slice(b"*2\r\n$3\r\nDEL\r\n");
                push_bulk(out, key);
            }
            Request::Incr { key } if self.options.rate_limit => {
                out.extend_from_slice(b"*5\r\n");
                for word in [b"EVAL", RATE_LIMIT, b"1", key, b"60000"] {
                    push_bulk(out, word);
                }
            }
            Request::Incr { key } => {
                out.extend_from_slice(b"*2\r\n$4\r\nINCR\r\n");
                push_bulk(out, key);
            }
            Request::MultiGet { keys, key_len } => {
                out.push(b'*');
                push_number(out, 1 + (keys.len() / key_len) as u64);
                out.extend_from_slice(b"\r\n$4\r\nMGET\r\n");
                for key in keys.chunks_exact(key_len) {
                    push_bulk(out, key);
                }
            }
        }
        let waits = self.options.waits_for_replica
            && matches!(
                request,
                Request::Put { .. } | Request::Delete { .. } | Request::Incr { .. }
            );
        if waits {
            out.extend_from_slice(b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n");
        }
        Ok(Expected {
            replies: 1 + u32::from(waits),
            ..Expected::ONE
        })
    }

    fn decode(&mut self, bytes: &[u8]) -> Result<Option<(usize, Outcome)>, String> {
        let Some((frame, length)) = decode_range(bytes).map_err(|error| error.to_string())? else {
            return Ok(None);
        };
        let outcome = match frame {
            RangeFrame::BulkString(_) => Outcome::Hit { version: 0 },
            RangeFrame::Null => Outcome::Miss,
            RangeFrame::SimpleString(_) | RangeFrame::Integer(_) => Outcome::Stored,
            RangeFrame::Array(items) if items.is_empty() => Outcome::Miss,
            RangeFrame::Array(items) => {
                let misses = items.iter().filter(|item| matches!(item, RangeFrame::Null)).count() as u32;
                Outcome::Multi {
                    hits: items.len() as u32 - misses,
                    misses,
                }
            }
            RangeFrame::Error((from, to)) => {
                let text = String::from_utf8_lossy(&bytes[from..to]).into_owned();
                self.first_refusal.get_or_insert_with(|| super::excerpt(&text));
                Outcome::Failed(self.failure(&text)?)
            }
        };
        Ok(Some((length, outcome)))
    }
}

/// The outcome of a whole reply, with its text if it is an error.
pub(super) fn outcome_of(reply: &[u8]) -> (Outcome, Option<String>) {
    let mut session = Resp::default();
    let decoded = session.decode(reply).ok().flatten();
    (
        decoded.map_or(Outcome::Failed(Failure::Rejected), |(_, outcome)| outcome),
        session.first_refusal,
    )
}

impl Resp {
    /// A session with one of several masters.
    fn in_cluster() -> Self {
        Self {
            in_cluster: true,
            ..Self::default()
        }
    }

    /// Sorts an error reply.
    ///
    /// # Errors
    /// The reply itself, when it means that nothing this session sends can work.
    fn failure(&mut self, text: &str) -> Result<Failure, String> {
        let mut words = text.split_ascii_whitespace();
        Ok(match words.next().unwrap_or_default() {
            "MOVED" if !self.in_cluster => return Err("the server is part of a cluster: pass --cluster".to_owned()),
            "MOVED" => {
                if let (Some(slot), Some(addr)) = (words.next().and_then(|slot| slot.parse().ok()), words.next()) {
                    self.moved = Some((slot, addr.to_owned()));
                }
                Failure::Unavailable
            }
            "NOAUTH" | "WRONGPASS" | "NOPERM" => return Err(text.to_owned()),
            "OOM" => Failure::OutOfMemory,
            "BUSY" => Failure::Busy,
            "CLUSTERDOWN" | "TRYAGAIN" | "LOADING" | "MASTERDOWN" | "NOREPLICAS" | "READONLY" | "ASK" => {
                Failure::Unavailable
            }
            _ => Failure::Rejected,
        })
    }
}

/// Where a redis or valkey is, and how to speak to it.
#[derive(Clone, Debug)]
pub struct RespConnector {
    /// `host:port`.
    pub addr: String,
    /// Files for TLS, if it is to be used.
    pub tls: Option<TlsFiles>,
    /// Whether to ask for the slots and speak to every master.
    pub cluster: bool,
}

impl Connector for RespConnector {
    fn name(&self) -> String {
        format!(
            "redis{}{}",
            if self.cluster { "-cluster" } else { "" },
            if self.tls.is_some() { "-tls" } else { "" }
        )
    }

    fn check(&self, spec: &WorkloadSpec) -> Result<(), TargetError> {
        if self.cluster && spec.commands.iter().any(|command| command.keys() == 0) {
            let message = "with --cluster, each command needs a __key__ to be routed by";
            return Err(TargetError::Settings(message.to_owned()));
        }
        try_requests(&self.name(), spec, |request| match request {
            Request::MultiGet { .. } if self.cluster => Err(ACROSS_SLOTS),
            _ => Resp::default().encode(request, &mut Vec::new()).map(drop),
        })
    }

    fn connect(&self, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        self.connect_with(connections, &RespOptions::default())
    }
}

/// A [`RespConnector`] with options.
#[derive(Clone)]
struct WithOptions(RespConnector, RespOptions);

impl Connector for WithOptions {
    fn options(&self) -> ClientOptions {
        ClientOptions::in_database(self.1.database)
    }

    fn name(&self) -> String {
        self.0.name()
    }

    fn check(&self, spec: &WorkloadSpec) -> Result<(), TargetError> {
        self.0.check(spec)
    }

    fn connect(&self, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        self.0.connect_with(connections, &self.1)
    }

    fn cluster(&self) -> Option<Arc<dyn Cluster>> {
        self.0.cluster.then(|| Arc::new(self.clone()) as _)
    }
}

impl Cluster for WithOptions {
    fn name(&self) -> String {
        self.0.name()
    }

    fn nodes(&self) -> Vec<SocketAddr> {
        resolve(&self.0.addr).into_iter().collect()
    }

    fn layout(&self, node: SocketAddr) -> Result<Layout, TargetError> {
        let name = self.0.name();
        let mut seed = open(
            (&name, self.0.tls()?.as_ref(), &self.1),
            &[node],
            ClusterSlots::default(),
        )?;
        Ok(ClusterSlots::fetch(&name, node, &mut seed)?.layout())
    }

    fn connect_to(&self, place: Place, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        let protocol = Resp {
            options: self.1.clone(),
            ..Resp::in_cluster()
        };
        let addrs = vec![place.addr; connections];
        Ok(Box::new(open(
            (&self.0.name(), self.0.tls()?.as_ref(), &self.1),
            &addrs,
            protocol,
        )?))
    }
}

/// Opens streams, authenticates them if there is a password, and selects their database.
fn open<P: StreamProtocol>(
    (name, tls, options): (&str, Option<&Tls>, &RespOptions),
    addrs: &[SocketAddr],
    protocol: P,
) -> Result<StreamTarget<P>, TargetError> {
    let mut streams = StreamTarget::connect(name, addrs, tls, protocol)?;
    let mut greet = |what: &str, words: &[&str]| {
        let mut command = Vec::new();
        push_command(&mut command, words.iter().map(|word| word.as_bytes()));
        streams.greet(what, &command)
    };
    if let Some(password) = &options.password {
        let words: Vec<_> = [Some("AUTH"), options.user.as_deref(), Some(password)]
            .into_iter()
            .flatten()
            .collect();
        greet("AUTH", &words).map_err(|mut error| {
            // The server's own words may repeat the password.
            if let TargetError::Protocol { message, .. } = &mut error {
                "AUTH was not accepted: check the user, the password, and whether the port needs TLS"
                    .clone_into(message);
            }
            error
        })?;
    }
    if options.database != 0 {
        let database = options.database.to_string();
        greet(&format!("SELECT {database}"), &["SELECT", &database])?;
    }
    Ok(streams)
}

impl RespConnector {
    /// A connector whose clients behave as `options` say.
    pub fn with(self, options: RespOptions) -> Box<dyn Connector> {
        Box::new(WithOptions(self, options))
    }

    fn tls(&self) -> Result<Option<Tls>, TargetError> {
        let session = |files: &TlsFiles| Ok((client_config(files)?, files.server_name.clone()));
        self.tls.as_ref().map(session).transpose()
    }

    fn connect_with(&self, connections: usize, options: &RespOptions) -> Result<Box<dyn Target>, TargetError> {
        let name = self.name();
        let addr = resolve(&self.addr)?;
        let tls = self.tls()?;
        let access = (name.as_str(), tls.as_ref(), options);
        let protocol = Resp {
            in_cluster: self.cluster,
            moved: None,
            first_refusal: None,
            options: options.clone(),
        };
        if !self.cluster {
            return Ok(Box::new(open(access, &vec![addr; connections], protocol)?));
        }
        let mut seed = open(access, &[addr], ClusterSlots::default())?;
        let slots = ClusterSlots::fetch(&name, addr, &mut seed)?;
        if slots.owner.contains(&NOBODY) {
            return Err(TargetError::Unreachable {
                name,
                addr,
                message: "some slots have no master: wait until cluster_state is ok".to_owned(),
            });
        }
        let addrs: Vec<_> = (0..connections).flat_map(|_| slots.masters.iter().copied()).collect();
        Ok(Box::new(ClusterTarget {
            streams: open(access, &addrs, protocol)?,
            connections,
            masters: slots.masters,
            owner: slots.owner,
        }))
    }
}

/// A cluster whose masters may die.
#[derive(Clone, Debug)]
pub struct RespCluster {
    /// Addresses of all nodes, replicas included.
    pub nodes: Vec<SocketAddr>,
}

impl RespCluster {
    const NAME: &'static str = "redis-cluster";
}

impl Cluster for RespCluster {
    fn name(&self) -> String {
        Self::NAME.to_owned()
    }

    fn nodes(&self) -> Vec<SocketAddr> {
        self.nodes.clone()
    }

    fn layout(&self, node: SocketAddr) -> Result<Layout, TargetError> {
        let mut seed = StreamTarget::connect(Self::NAME, &[node], None, ClusterSlots::default())?;
        Ok(ClusterSlots::fetch(Self::NAME, node, &mut seed)?.layout())
    }

    fn connect_to(&self, place: Place, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        let addrs = vec![place.addr; connections];
        Ok(Box::new(StreamTarget::connect(
            Self::NAME,
            &addrs,
            None,
            Resp::in_cluster(),
        )?))
    }
}

/// What a cluster answers with CROSSSLOT.
const ACROSS_SLOTS: &str = "multi-get across slots";

/// One stream to every master for each connection.
struct ClusterTarget {
    streams: StreamTarget<Resp>,
    connections: usize,
    masters: Vec<SocketAddr>,
    /// Master of each slot.
    owner: Vec<u16>,
}

impl Target for ClusterTarget {
    fn nodes(&self) -> Vec<SocketAddr> {
        self.masters.clone()
    }

    fn first_refusal(&self) -> Option<String> {
        self.streams.first_refusal()
    }

    fn connections(&self) -> usize {
        self.connections
    }

    fn submit(&mut self, connection: usize, token: Token, request: &Request<'_>) -> Result<(), TargetError> {
        let key = match *request {
            Request::Get { key, .. }
            | Request::Put { key, .. }
            | Request::PutIfVersion { key, .. }
            | Request::Transaction { keys: [key, _], .. }
            | Request::Delete { key }
            | Request::Incr { key } => key,
            Request::Command(words) => words.key(),
            Request::MultiGet { .. } => {
                return Err(TargetError::Unsupported {
                    name: RespCluster::NAME.to_owned(),
                    operation: ACROSS_SLOTS,
                });
            }
        };
        let master = self.owner[usize::from(generation_proto::slot::slot_of(key))];
        self.streams.submit_on(
            connection * self.masters.len() + usize::from(master),
            connection,
            token,
            request,
        )
    }

    fn flush(&mut self) -> Result<(), TargetError> {
        self.streams.flush()
    }

    fn poll(&mut self, wait: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        self.streams.poll(wait, completions)?;
        if let Some((slot, addr)) = self.streams.protocol_mut().moved.take() {
            let master = addr
                .parse()
                .ok()
                .and_then(|addr| self.masters.iter().position(|master| *master == addr));
            if let (Some(owner), Some(master)) = (self.owner.get_mut(usize::from(slot)), master) {
                *owner = master as u16;
            }
        }
        Ok(())
    }
}

/// Stands for the master of a slot that has none.
const NOBODY: u16 = u16::MAX;

/// Reads `CLUSTER SLOTS`.
#[derive(Debug, Default)]
struct ClusterSlots {
    masters: Vec<SocketAddr>,
    owner: Vec<u16>,
}

impl StreamProtocol for ClusterSlots {
    fn encode(&mut self, _: &Request<'_>, out: &mut Vec<u8>) -> Result<Expected, &'static str> {
        out.extend_from_slice(b"*2\r\n$7\r\nCLUSTER\r\n$5\r\nSLOTS\r\n");
        Ok(Expected::ONE)
    }

    fn decode(&mut self, bytes: &[u8]) -> Result<Option<(usize, Outcome)>, String> {
        let Some((frame, length)) = decode_range(bytes).map_err(|error| error.to_string())? else {
            return Ok(None);
        };
        let ranges = match frame {
            RangeFrame::Array(ranges) => ranges,
            // The reply to `AUTH` or `SELECT`.
            RangeFrame::SimpleString(_) => return Ok(Some((length, Outcome::Stored))),
            _ => {
                let reply = String::from_utf8_lossy(&bytes[..length]);
                let reply = reply.trim_end();
                return Err(format!(
                    "CLUSTER SLOTS was refused ({reply}): is it running with cluster-enabled yes?"
                ));
            }
        };
        self.owner = vec![NOBODY; SLOTS];
        for range in ranges {
            let RangeFrame::Array(range) = range else {
                return Err("CLUSTER SLOTS: expected an array".to_owned());
            };
            let (Some(RangeFrame::Integer(from)), Some(RangeFrame::Integer(to)), Some(RangeFrame::Array(node))) =
                (range.first(), range.get(1), range.get(2))
            else {
                return Err("CLUSTER SLOTS: expected first slot, last slot and node".to_owned());
            };
            let (Some(RangeFrame::BulkString((start, end))), Some(RangeFrame::Integer(port))) =
                (node.first(), node.get(1))
            else {
                return Err("CLUSTER SLOTS: expected host and port".to_owned());
            };
            let host = String::from_utf8_lossy(&bytes[*start..*end]);
            let addr = resolve(&format!("{host}:{port}")).map_err(|error| error.to_string())?;
            let master = self
                .masters
                .iter()
                .position(|master| *master == addr)
                .unwrap_or_else(|| {
                    self.masters.push(addr);
                    self.masters.len() - 1
                });
            let (Ok(from), Ok(to)) = (usize::try_from(*from), usize::try_from(*to)) else {
                return Err("CLUSTER SLOTS: a negative slot".to_owned());
            };
            let Some(owners) = self.owner.get_mut(from..=to) else {
                return Err(format!("CLUSTER SLOTS: a range {from} to {to}"));
            };
            owners.fill(master as u16);
        }
        Ok(Some((length, Outcome::Stored)))
    }
}

impl ClusterSlots {
    fn layout(&self) -> Layout {
        let owner = self.owner.iter().map(|owner| (*owner != NOBODY).then_some(*owner));
        Layout {
            version: 0,
            places: self.masters.iter().map(|&addr| Place { addr, core: 0 }).collect(),
            owner: owner.collect(),
        }
    }

    fn fetch(name: &str, addr: SocketAddr, seed: &mut StreamTarget<Self>) -> Result<Self, TargetError> {
        seed.submit(
            0,
            0,
            &Request::Get {
                key: b"",
                version: false,
            },
        )?;
        seed.flush()?;
        let mut completions = Vec::new();
        for _ in 0..50 {
            seed.poll(Duration::from_millis(100), &mut completions)?;
            if !completions.is_empty() {
                return Ok(std::mem::take(seed.protocol_mut()));
            }
        }
        let message = "no answer to CLUSTER SLOTS within 5 s".to_owned();
        Err(TargetError::Unreachable {
            name: name.to_owned(),
            addr,
            message,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(request: &Request<'_>) -> String {
        let mut out = Vec::new();
        Resp::default().encode(request, &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn requests_are_resp_arrays() {
        assert_eq!(
            encode(&Request::Get {
                key: b"k1",
                version: false
            }),
            "*2\r\n$3\r\nGET\r\n$2\r\nk1\r\n"
        );
        assert_eq!(
            encode(&Request::Put {
                key: b"k1",
                value: b"0123456789",
                ttl_ms: 1_500
            }),
            "*5\r\n$3\r\nSET\r\n$2\r\nk1\r\n$10\r\n0123456789\r\n$2\r\nPX\r\n$4\r\n1500\r\n"
        );
        assert_eq!(
            encode(&Request::MultiGet {
                keys: b"k1k2",
                key_len: 2
            }),
            "*3\r\n$4\r\nMGET\r\n$2\r\nk1\r\n$2\r\nk2\r\n"
        );
    }

    #[test]
    fn only_writes_wait_for_a_replica_and_a_rate_limit_is_a_script() {
        let mut resp = Resp::default();
        (resp.options.waits_for_replica, resp.options.rate_limit) = (true, true);
        let mut out = Vec::new();
        let key = b"k1";
        assert_eq!(resp.encode(&Request::Incr { key }, &mut out).unwrap().replies, 2);
        let text = String::from_utf8(out).unwrap();
        assert!(text.starts_with("*5\r\n$4\r\nEVAL\r\n"), "{text}");
        assert!(text.ends_with("k1\r\n$5\r\n60000\r\n*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n"));
        let get = Request::Get { key, version: false };
        assert_eq!(resp.encode(&get, &mut Vec::new()), Ok(Expected::ONE));
    }

    #[test]
    fn replies_are_sorted_and_partial_ones_wait() {
        let mut resp = Resp::default();
        assert_eq!(resp.decode(b"$3\r\nab").unwrap(), None);
        assert_eq!(
            resp.decode(b"$3\r\nabc\r\n+OK").unwrap(),
            Some((9, Outcome::Hit { version: 0 }))
        );
        assert_eq!(resp.decode(b"$-1\r\n").unwrap(), Some((5, Outcome::Miss)));
        assert_eq!(resp.decode(b"+OK\r\n").unwrap(), Some((5, Outcome::Stored)));
        assert_eq!(
            resp.decode(b"*2\r\n$1\r\na\r\n$-1\r\n").unwrap(),
            Some((16, Outcome::Multi { hits: 1, misses: 1 }))
        );
        assert_eq!(
            resp.decode(b"-OOM no memory\r\n").unwrap().unwrap().1,
            Outcome::Failed(Failure::OutOfMemory)
        );
        assert!(
            resp.decode(b"-MOVED 7 127.0.0.1:7001\r\n")
                .unwrap_err()
                .contains("--cluster")
        );
        let mut resp = Resp::in_cluster();
        assert_eq!(
            resp.decode(b"-MOVED 7 127.0.0.1:7001\r\n").unwrap().unwrap().1,
            Outcome::Failed(Failure::Unavailable)
        );
        assert_eq!(resp.moved, Some((7, "127.0.0.1:7001".to_owned())));
        assert!(resp.decode(b"-NOAUTH Authentication required.\r\n").is_err());
        assert!(resp.decode(b"HTTP/1.1 400\r\n").is_err());
    }
}
