//! Memcached over its meta text protocol (`mg`, `ms`, `ma`), one reply a command.
//!
//! Meta commands instead of `get`: older servers send one packet for each pipelined `get`, which would
//! measure their packets and not their cache. The protocol is protocol.txt in memcached's source.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::cluster::{Cluster, Layout, Place, SLOTS};
use super::stream::{Expected, StreamProtocol, StreamTarget};
use super::tls::{TlsFiles, client_config};
use super::{Completion, Connector, Failure, Outcome, Request, Target, TargetError, Token, resolve, try_requests};
use crate::workload::WorkloadSpec;

/// The meta text protocol.
#[derive(Debug, Default)]
pub struct Meta;

/// A reply's first line is never longer than this.
const MAX_LINE_BYTES: usize = 2_048;
/// The server takes a longer time to live than 30 days for a time since 1970.
const MAX_TTL_S: u64 = 30 * 86_400;

impl StreamProtocol for Meta {
    fn encode(&mut self, request: &Request<'_>, out: &mut Vec<u8>) -> Result<Expected, &'static str> {
        let set = |out: &mut Vec<u8>, key: &[u8], value: &[u8], flags: &str| {
            out.extend_from_slice(b"ms ");
            out.extend_from_slice(key);
            out.push(b' ');
            out.extend_from_slice(value.len().to_string().as_bytes());
            out.extend_from_slice(flags.as_bytes());
            out.extend_from_slice(b"\r\n");
            out.extend_from_slice(value);
            out.extend_from_slice(b"\r\n");
        };
        match *request {
            Request::Get { key, version } => {
                out.extend_from_slice(b"mg ");
                out.extend_from_slice(key);
                out.extend_from_slice(if version { b" v c\r\n" } else { b" v\r\n" });
            }
            Request::Put { key, value, ttl_ms: 0 } => set(out, key, value, ""),
            Request::Put { key, value, ttl_ms } => {
                set(out, key, value, &format!(" T{}", ttl_ms.div_ceil(1_000).min(MAX_TTL_S)));
            }
            Request::PutIfVersion { key, value, version } => set(out, key, value, &format!(" C{version}")),
            Request::Command(_) => return Err(super::COMMANDS),
            Request::Transaction { .. } => return Err("transaction with a comparison"),
            Request::Delete { key } => {
                out.extend_from_slice(b"md ");
                out.extend_from_slice(key);
                out.extend_from_slice(b"\r\n");
            }
            Request::Incr { key } => {
                out.extend_from_slice(b"ma ");
                out.extend_from_slice(key);
                out.extend_from_slice(b" N0 J1\r\n");
            }
            Request::MultiGet { keys, key_len } => {
                for key in keys.chunks_exact(key_len) {
                    out.extend_from_slice(b"mg ");
                    out.extend_from_slice(key);
                    out.extend_from_slice(b" v\r\n");
                }
                let replies = (keys.len() / key_len) as u32;
                return Ok(Expected {
                    replies,
                    multi: true,
                    ..Expected::ONE
                });
            }
        }
        Ok(Expected::ONE)
    }

    fn decode(&mut self, bytes: &[u8]) -> Result<Option<(usize, Outcome)>, String> {
        let head = &bytes[..bytes.len().min(MAX_LINE_BYTES)];
        let Some(end) = head.iter().position(|byte| *byte == b'\n') else {
            return if head.len() == MAX_LINE_BYTES {
                Err("unterminated reply line".to_owned())
            } else {
                Ok(None)
            };
        };
        let line = head[..end].strip_suffix(b"\r").unwrap_or(&head[..end]);
        let mut fields = line.split(|byte| *byte == b' ');
        let outcome = match fields.next().unwrap_or_default() {
            b"VA" => {
                let number = |field: &[u8]| {
                    std::str::from_utf8(field)
                        .ok()
                        .and_then(|text| text.parse::<u64>().ok())
                };
                let length = fields.next().and_then(number).ok_or("VA without a length")?;
                let version = fields
                    .find_map(|field| field.strip_prefix(b"c"))
                    .and_then(number)
                    .unwrap_or(0);
                let length = usize::try_from(length)
                    .ok()
                    .filter(|length| *length <= 1 << 30)
                    .ok_or("VA too long")?;
                let total = end + 1 + length + 2;
                return Ok((bytes.len() >= total).then_some((total, Outcome::Hit { version })));
            }
            b"EN" | b"NF" => Outcome::Miss,
            b"HD" => Outcome::Stored,
            b"EX" => Outcome::Conflict,
            b"NS" | b"CLIENT_ERROR" => Outcome::Failed(Failure::Rejected),
            b"SERVER_ERROR" => {
                let memory = line.windows(6).any(|word| word == b"memory");
                Outcome::Failed(if memory { Failure::OutOfMemory } else { Failure::Busy })
            }
            b"ERROR" => return Err("the server does not support meta commands: use memcached 1.6 or newer".to_owned()),
            _ => return Err(format!("unexpected reply {:?}", String::from_utf8_lossy(line))),
        };
        Ok(Some((end + 1, outcome)))
    }
}

/// Where a memcached is.
#[derive(Clone, Debug)]
pub struct MemcachedConnector {
    /// `host:port`.
    pub addr: String,
    /// Files for TLS, if it is to be used.
    pub tls: Option<TlsFiles>,
}

impl Connector for MemcachedConnector {
    fn name(&self) -> String {
        format!("memcached{}", if self.tls.is_some() { "-tls" } else { "" })
    }

    fn connect(&self, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        let addrs = std::slice::from_ref(&self.addr);
        Ok(Box::new(open(&self.name(), addrs, self.tls.as_ref(), connections)?))
    }
}

/// Opens one stream to each server for each connection, in the order of the connections.
fn open(
    name: &str,
    servers: &[String],
    tls: Option<&TlsFiles>,
    connections: usize,
) -> Result<StreamTarget<Meta>, TargetError> {
    let servers: Vec<_> = servers.iter().map(|addr| resolve(addr)).collect::<Result<_, _>>()?;
    let tls = match tls {
        Some(files) => Some((client_config(files)?, files.server_name.clone())),
        None => None,
    };
    StreamTarget::connect(name, &servers.repeat(connections), tls.as_ref(), Meta)
}

/// Several servers, among which the client divides the keys by their slots.
#[derive(Clone, Debug)]
pub struct MemcachedShards {
    /// `host:port` of each.
    pub addrs: Vec<String>,
    /// Files for TLS, if it is to be used.
    pub tls: Option<TlsFiles>,
}

/// The key by which a request goes to one of several servers, or else the name of its operation.
fn key_of<'r>(request: &Request<'r>) -> Result<&'r [u8], &'static str> {
    match *request {
        Request::Get { key, .. }
        | Request::Put { key, .. }
        | Request::PutIfVersion { key, .. }
        | Request::Delete { key }
        | Request::Incr { key } => Ok(key),
        Request::Command(_) => Err(super::COMMANDS),
        Request::Transaction { .. } => Err("transaction with a comparison"),
        Request::MultiGet { .. } => Err("multi-get across servers"),
    }
}

impl Connector for MemcachedShards {
    fn name(&self) -> String {
        let tls = if self.tls.is_some() { "-tls" } else { "" };
        format!("memcached{tls}-{}", self.addrs.len())
    }

    fn check(&self, spec: &WorkloadSpec) -> Result<(), TargetError> {
        try_requests(&self.name(), spec, |request| key_of(request).map(drop))
    }

    fn cluster(&self) -> Option<Arc<dyn Cluster>> {
        let places = self.addrs.iter().map(|addr| {
            let addr = resolve(addr).ok()?;
            Some(Place { addr, core: 0 })
        });
        Some(Arc::new(Servers {
            places: places.collect::<Option<_>>()?,
            shards: self.clone(),
        }))
    }

    fn connect(&self, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        Ok(Box::new(ShardedTarget {
            streams: open(&self.name(), &self.addrs, self.tls.as_ref(), connections)?,
            servers: self.addrs.len(),
        }))
    }
}

/// The servers of [`MemcachedShards`] one by one. The keys of one that is lost stay with it.
struct Servers {
    shards: MemcachedShards,
    places: Vec<Place>,
}

impl Cluster for Servers {
    fn name(&self) -> String {
        self.shards.name()
    }

    fn nodes(&self) -> Vec<SocketAddr> {
        self.places.iter().map(|place| place.addr).collect()
    }

    fn layout(&self, _: SocketAddr) -> Result<Layout, TargetError> {
        Ok(Layout {
            version: 0,
            places: self.places.clone(),
            owner: (0..SLOTS).map(|slot| Some((slot % self.places.len()) as u16)).collect(),
        })
    }

    fn connect_to(&self, place: Place, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        let tls = self.shards.tls.as_ref();
        Ok(Box::new(open(
            &self.name(),
            &[place.addr.to_string()],
            tls,
            connections,
        )?))
    }
}

struct ShardedTarget {
    streams: StreamTarget<Meta>,
    servers: usize,
}

impl Target for ShardedTarget {
    fn connections(&self) -> usize {
        self.streams.connections() / self.servers
    }

    fn submit(&mut self, connection: usize, token: Token, request: &Request<'_>) -> Result<(), TargetError> {
        let key = key_of(request).map_err(|operation| TargetError::Unsupported {
            name: "memcached".to_owned(),
            operation,
        })?;
        let server = usize::from(generation_proto::slot::slot_of(key)) % self.servers;
        self.streams
            .submit_on(connection * self.servers + server, connection, token, request)
    }

    fn flush(&mut self) -> Result<(), TargetError> {
        self.streams.flush()
    }

    fn poll(&mut self, wait: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        self.streams.poll(wait, completions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_meta_commands() {
        let encode = |request: &Request<'_>| {
            let mut out = Vec::new();
            let expected = Meta.encode(request, &mut out).unwrap();
            (String::from_utf8(out).unwrap(), expected.replies)
        };
        assert_eq!(
            encode(&Request::Get {
                key: b"k",
                version: true
            }),
            ("mg k v c\r\n".to_owned(), 1)
        );
        assert_eq!(
            encode(&Request::Put {
                key: b"k",
                value: b"abc",
                ttl_ms: 1_001
            }),
            ("ms k 3 T2\r\nabc\r\n".to_owned(), 1)
        );
        assert_eq!(
            encode(&Request::MultiGet {
                keys: b"ab",
                key_len: 1
            }),
            ("mg a v\r\nmg b v\r\n".to_owned(), 2)
        );
    }

    #[test]
    fn replies_are_sorted_and_partial_ones_wait() {
        assert_eq!(Meta.decode(b"VA 3 c77\r\nab").unwrap(), None);
        assert_eq!(
            Meta.decode(b"VA 3 c77\r\nabc\r\nEN\r\n").unwrap(),
            Some((15, Outcome::Hit { version: 77 }))
        );
        assert_eq!(Meta.decode(b"EN\r\n").unwrap(), Some((4, Outcome::Miss)));
        assert_eq!(Meta.decode(b"EX\r\n").unwrap(), Some((4, Outcome::Conflict)));
        let memory = Meta
            .decode(b"SERVER_ERROR out of memory storing object\r\n")
            .unwrap()
            .unwrap();
        assert_eq!(memory.1, Outcome::Failed(Failure::OutOfMemory));
        for garbage in [
            &b"VA 99999999999999999999\r\n"[..],
            b"VA\r\n",
            b"VA 18446744073709551615\r\n",
            b"ERROR\r\n",
            b"x\r\n",
        ] {
            assert!(Meta.decode(garbage).is_err());
        }
        assert!(Meta.decode(&[b'x'; 4_096]).is_err());
    }
}
