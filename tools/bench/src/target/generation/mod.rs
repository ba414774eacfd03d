//! Generation over QUIC, driven without tokio on one thread.
//!
//! Each connection of the benchmark stands for one client: it has a QUIC connection to every core that has a replica, each over a UDP socket of
//! its own, so that nothing is saved by datagrams of several clients travelling together. A request goes to the core that leads its key's shard,
//! as the native client does. The core is chosen through the first byte of the initial destination connection id. Requests travel on one
//! bidirectional stream a connection; all that a turn has submitted on it leaves in one batch of datagrams (GSO).

mod credentials;
mod leaders;
mod port;
mod reply;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_client::ClientConfig;
use generation_proto::placement::Placement;
use generation_proto::request::KeyList;
use generation_proto::txn::{Compare, Program, Relation, Step, Test};
use generation_proto::{Condition, Limits, Map, Operation, RequestOptions};
use generation_quic::ClientCrypto;
use mio::{Events, Poll};
use quinn_udp::BATCH_SIZE;

use super::cluster::{Cluster, Layout, Place};
use super::options::ClientOptions;
use super::{CONNECT_TIMEOUT, Completion, Connector, Request, Target, TargetError, Token, resolve};
use credentials::Credentials;
use leaders::Routes;
use port::{GSO_BATCH_BYTES, Port, protocol_error};
use reply::{Greeting, MAP_ID};

/// The most handshakes under way at once. Each must end within [`CONNECT_TIMEOUT`], so it must not queue behind hundreds of others.
const MAX_HANDSHAKES: usize = 32;

/// Where a cluster is: its `client.toml`.
#[derive(Clone, Debug)]
pub struct GenerationConnector {
    /// The configuration file that `generation dev` writes.
    pub config: PathBuf,
    /// The database of all keys.
    pub database: u8,
}

impl Connector for GenerationConnector {
    fn options(&self) -> ClientOptions {
        ClientOptions::in_database(self.database)
    }

    fn name(&self) -> String {
        "generation".to_owned()
    }

    fn cluster(&self) -> Option<Arc<dyn Cluster>> {
        Some(Arc::new(self.clone()))
    }

    fn connect(&self, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        let cluster = Credentials::read(&self.config)?;
        let mut last = TargetError::Settings(format!("{}: no seeds", self.config.display()));
        for seed in &cluster.seeds {
            match resolve(seed)
                .and_then(|addr| GenerationTarget::connect(addr, &cluster.crypto, connections, self.database))
            {
                Ok(target) => return Ok(Box::new(target)),
                Err(error) => last = cluster.explain(error),
            }
        }
        Err(last)
    }
}

impl Cluster for GenerationConnector {
    fn name(&self) -> String {
        Connector::name(self)
    }

    fn nodes(&self) -> Vec<SocketAddr> {
        let seeds = ClientConfig::load(&self.config).map_or_else(|_| Vec::new(), |config| config.seeds);
        seeds.iter().filter_map(|seed| resolve(seed).ok()).collect()
    }

    fn layout(&self, node: SocketAddr) -> Result<Layout, TargetError> {
        let cluster = Credentials::read(&self.config)?;
        let mut target = GenerationTarget::empty(1, self.database)?;
        let map = target
            .scout(node, &cluster.crypto)
            .map_err(|error| cluster.explain(error))?;
        let mut layout = leaders::layout(&map);
        if let Some(home) = target.placement.home(self.database) {
            let owner = layout.owner[usize::from(home)];
            layout.owner.fill(owner);
        }
        Ok(layout)
    }

    fn connect_to(&self, place: Place, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        let cluster = Credentials::read(&self.config)?;
        let mut target = GenerationTarget::empty(connections, self.database)?;
        target
            .open(place.addr, place.core as u8, &cluster.crypto, connections)
            .and_then(|()| target.fetch_map())
            .map_err(|error| cluster.explain(error))?;
        Ok(Box::new(target))
    }
}

/// A cluster seen from one generator thread.
pub struct GenerationTarget {
    poll: Poll,
    events: Events,
    /// Those of all connections to one place, then to the next.
    ports: Vec<Port>,
    connections: usize,
    /// Which place leads a key's shard; absent while there is one.
    routes: Option<Routes>,
    database: u8,
    placement: Placement,
    receive: Vec<u8>,
    keys: BytesMut,
}

impl GenerationTarget {
    fn connect(seed: SocketAddr, crypto: &ClientCrypto, connections: usize, database: u8) -> Result<Self, TargetError> {
        let mut target = Self::empty(connections, database)?;
        let map = target.scout(seed, crypto)?;
        let routes =
            Routes::new(&map).map_err(|error| protocol_error(seed, format!("invalid cluster map: {error}")))?;
        let routes = routes.ok_or_else(|| TargetError::Unreachable {
            name: "generation".to_owned(),
            addr: seed,
            message: "a shard in the cluster map has no leader".to_owned(),
        })?;
        target.ports.clear();
        for place in routes.places() {
            target.open(place.addr, place.core as u8, crypto, connections)?;
        }
        target.routes = Some(routes).filter(|routes| routes.places().len() > 1);
        Ok(target)
    }

    /// A target without sockets yet.
    fn empty(connections: usize, database: u8) -> Result<Self, TargetError> {
        Ok(Self {
            poll: Poll::new().map_err(TargetError::Loop)?,
            events: Events::with_capacity(1_024),
            ports: Vec::new(),
            connections,
            routes: None,
            database,
            placement: Placement::default(),
            receive: vec![0; GSO_BATCH_BYTES * BATCH_SIZE],
            keys: BytesMut::new(),
        })
    }

    /// Asks one node for the map, over a connection of its own.
    fn scout(&mut self, seed: SocketAddr, crypto: &ClientCrypto) -> Result<Map, TargetError> {
        self.open(seed, 0, crypto, 1)?;
        self.fetch_map()
    }

    /// Asks the first port for the map, and keeps the placement of the databases.
    fn fetch_map(&mut self) -> Result<Map, TargetError> {
        let seed = self.ports[0].addr();
        let request = generation_proto::Request {
            id: MAP_ID,
            options: RequestOptions::default(),
            operation: Operation::Map,
        };
        self.ports[0].submit(&request);
        let (map, placement) =
            self.wait_until(|greeting| greeting.map.is_some())?
                .map
                .ok_or_else(|| TargetError::Unreachable {
                    name: "generation".to_owned(),
                    addr: seed,
                    message: format!("no cluster map within {CONNECT_TIMEOUT:?}"),
                })?;
        self.placement = placement;
        Ok(map)
    }

    /// Opens the ports of some connections to one place, and waits until the node has greeted them.
    fn open(
        &mut self,
        addr: SocketAddr,
        core: u8,
        crypto: &ClientCrypto,
        connections: usize,
    ) -> Result<(), TargetError> {
        for first in (0..connections).step_by(MAX_HANDSHAKES) {
            let batch = first..connections.min(first + MAX_HANDSHAKES);
            let wanted = batch.len();
            for connection in batch {
                let token = mio::Token(self.ports.len());
                let port = Port::open(addr, core, crypto, connection, self.poll.registry(), token)?;
                self.ports.push(port);
            }
            let greeted = self.wait_until(|greeting| greeting.greeted >= wanted)?.greeted;
            if greeted < wanted {
                return Err(TargetError::Unreachable {
                    name: "generation".to_owned(),
                    addr,
                    message: format!(
                        "{} of {connections} connections answered, and {} others did not within {CONNECT_TIMEOUT:?}",
                        first + greeted,
                        wanted - greeted
                    ),
                });
            }
        }
        Ok(())
    }

    /// Turns the ports until what the nodes say `is_enough`, or for [`CONNECT_TIMEOUT`], and returns what they said.
    fn wait_until(&mut self, is_enough: impl Fn(&Greeting) -> bool) -> Result<Greeting, TargetError> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let mut greeting = Greeting::default();
        let mut completions = Vec::new();
        while !is_enough(&greeting) && Instant::now() < deadline {
            self.flush()?;
            self.turn(Duration::from_millis(5), &mut completions, &mut greeting)?;
        }
        Ok(greeting)
    }

    /// One turn of every port: receive, timers, events.
    fn turn(
        &mut self,
        wait: Duration,
        completions: &mut Vec<Completion>,
        greeting: &mut Greeting,
    ) -> Result<(), TargetError> {
        let mut wait = wait;
        if !wait.is_zero() {
            let now = Instant::now();
            for port in &self.ports {
                wait = port.wait_time(now, wait);
            }
        }
        match self.poll.poll(&mut self.events, Some(wait)) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(()),
            Err(error) => return Err(TargetError::Loop(error)),
        }
        for event in &self.events {
            if event.is_readable() {
                self.ports[event.token().0].set_readable();
            }
        }
        let now = Instant::now();
        for port in &mut self.ports {
            port.turn(now, &mut self.receive, completions, greeting)?;
        }
        Ok(())
    }
}

impl Target for GenerationTarget {
    fn nodes(&self) -> Vec<SocketAddr> {
        self.ports.iter().map(Port::addr).collect()
    }

    fn connections(&self) -> usize {
        self.connections
    }

    fn submit(&mut self, connection: usize, token: Token, request: &Request<'_>) -> Result<(), TargetError> {
        let mut options = RequestOptions {
            database: self.placement.option(self.database),
            ..RequestOptions::default()
        };
        let (key, operation) = match *request {
            Request::Get { key, .. } => (key, Operation::Get { key }),
            Request::Put { key, value, ttl_ms } => {
                options.ttl_ms = (ttl_ms > 0).then_some(ttl_ms);
                (key, Operation::Put { key, value })
            }
            Request::PutIfVersion { key, value, version } => {
                options.condition = Condition::IfVersion(version);
                (key, Operation::Put { key, value })
            }
            Request::Transaction { keys, value } => {
                let test = Test::Version(Relation::NotEqual, u64::MAX);
                let program = Program {
                    compares: &[Compare { key: keys[0], test }],
                    then: &keys.map(|key| Step::put(key, value)),
                    ..Program::default()
                };
                let txn = program.build(&Limits::default(), &mut self.keys);
                (
                    keys[0],
                    txn.map_err(|error| TargetError::Settings(error.to_string()))?
                        .operation(),
                )
            }
            Request::Command(_) => return Err(super::no_commands("generation")),
            Request::Delete { key } => (key, Operation::Delete { key }),
            Request::Incr { key } => (key, Operation::Incr { key, delta: 1 }),
            Request::MultiGet { keys, key_len } => {
                self.keys.clear();
                (
                    &keys[..key_len],
                    Operation::MultiGet(KeyList::build(keys.chunks_exact(key_len), &mut self.keys)),
                )
            }
        };
        // A multi-get goes to the core of its first key; the node fetches the others.
        let place = self.routes.as_mut().map_or(0, |routes| {
            routes.ask(token, self.placement.slot_of(self.database, key))
        });
        let request = generation_proto::Request {
            id: u64::from(token),
            options,
            operation,
        };
        self.ports[place * self.connections + connection].submit(&request);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), TargetError> {
        self.ports.iter_mut().try_for_each(Port::flush)
    }

    fn poll(&mut self, wait: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        let mut said = Greeting::default();
        self.turn(wait, completions, &mut said)?;
        if let Some(routes) = &mut self.routes {
            said.moved.iter().for_each(|(token, to)| routes.moved(*token, to));
        }
        Ok(())
    }
}

impl Drop for GenerationTarget {
    /// Tells the nodes, so that they need not wait for a time-out.
    fn drop(&mut self) {
        self.ports.iter_mut().for_each(Port::close);
    }
}
