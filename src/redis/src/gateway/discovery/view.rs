//! The master and the replicas of a database. `SENTINEL`, its events, `ROLE`, `HELLO`, `INFO` and `CLUSTER` all print
//! this.
//!
//! The master of an unsharded database is its shard's, and that of a sharded one is shard 0's. Every other node is a
//! replica. A node's role follows from the port:
//!
//! | port | it says that it is | other nodes are named at their |
//! |---|---|---|
//! | Redis | the master, so that any single URL works | none: they would name another address as their master |
//! | role | what it is in the view | role port |
//! | Redis Cluster | what `CLUSTER NODES` lists it as | Redis Cluster port |
//!
//! A Sentinel names the master at its Redis port, which a client that checks its role never rejects.

use std::fmt::Write as _;

use generation_proto::keyspace::DATABASES;
use generation_proto::placement::Placement;

use super::Discovery;
use super::{Listed, Member};
use crate::config::Config;
use crate::scheduler::Scheduler;
use crate::topology::{Endpoint, Port};
use crate::value::Value;

/// The views of all databases.
#[derive(Clone, Copy)]
pub(crate) struct Views<'a> {
    pub(super) discovery: &'a Discovery,
    placement: &'a Placement,
    scheduler: &'a Scheduler,
    pub(super) config: &'a Config,
}

impl<'a> Views<'a> {
    pub(crate) const fn new(
        discovery: &'a Discovery,
        placement: &'a Placement,
        scheduler: &'a Scheduler,
        config: &'a Config,
    ) -> Self {
        Self {
            discovery,
            placement,
            scheduler,
            config,
        }
    }

    pub(crate) fn of(self, database: u8) -> View<'a> {
        let Self {
            discovery, scheduler, ..
        } = self;
        let home = self.placement.home(database).map(|slot| scheduler.shard_of(slot));
        View {
            discovery,
            scheduler,
            home,
        }
    }

    /// The view of the database that a Sentinel's master name stands for.
    pub(crate) fn named(self, name: &[u8]) -> View<'a> {
        self.of(database_of(name))
    }

    /// The names that `SENTINEL MASTERS` lists.
    pub(crate) fn master_names(self) -> impl Iterator<Item = String> {
        let databases = (0..DATABASES).map(|database| format!("db{database}"));
        databases.chain(self.config.master_names.iter().cloned())
    }
}

/// The master and the replicas of one database.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    discovery: &'a Discovery,
    scheduler: &'a Scheduler,
    /// The shard of an unsharded database.
    home: Option<u16>,
}

/// A master of Redis Cluster.
pub(crate) struct Group<'a> {
    /// The master, and then its replicas.
    pub(crate) nodes: Vec<Listed<'a>>,
    /// Its slots, as inclusive ranges.
    pub(crate) ranges: Vec<[u16; 2]>,
}

/// The role that a node reports.
#[derive(Debug, Clone)]
pub(crate) enum Role {
    /// With its replicas.
    Master(Vec<Endpoint>),
    /// With its master, unless the node is cut off and knows none.
    Replica(Option<Endpoint>),
}

impl<'a> View<'a> {
    pub(crate) fn master(self) -> Member<'a> {
        self.discovery.master(self.home.unwrap_or(0))
    }

    /// Whether its shard has a leader that clients can be sent to.
    pub(crate) fn has_leader(self) -> bool {
        self.discovery.leader(self.home.unwrap_or(0)).is_some()
    }

    /// Every node but the master.
    pub(crate) fn replicas(self) -> impl Iterator<Item = Member<'a>> {
        let (master, _) = self.master();
        self.discovery.members().filter(move |(node, _)| *node != master)
    }

    /// The masters for Redis Cluster clients.
    pub(crate) fn groups(self) -> Vec<Group<'a>> {
        let discovery = self.discovery;
        let empty = |nodes| Group {
            nodes,
            ranges: Vec::new(),
        };
        let mut groups: Vec<_> = discovery.groups(self.home).into_iter().map(empty).collect();
        for range in self.scheduler.ranges() {
            let master = discovery.cluster_master(self.home.unwrap_or(range.shard));
            let Ok(place) = groups.binary_search_by_key(&master, |group| Some(group.nodes[0].0)) else {
                continue;
            };
            let ranges = &mut groups[place].ranges;
            match ranges.last_mut() {
                Some([_, last]) if *last + 1 == range.first => *last = range.last,
                _ => ranges.push([range.first, range.last]),
            }
        }
        groups
    }

    /// The role of a node on one of the ports that serve data.
    pub(crate) fn role(self, node: u64, port: Port) -> Role {
        match port {
            Port::Cluster => self.role_in_cluster(node),
            // The majority has a master of its own.
            Port::Role if self.discovery.is_cut_off() => Role::Replica(None),
            Port::Role if self.master().0 != node => Role::Replica(Some(self.master().1.role_or_standalone().clone())),
            Port::Standalone | Port::Sentinel => Role::Master(Vec::new()),
            Port::Role => Role::Master(
                self.replicas()
                    .filter_map(|(_, endpoints)| endpoints.role.clone())
                    .collect(),
            ),
        }
    }

    fn role_in_cluster(self, own: u64) -> Role {
        let mut groups = self.discovery.groups(self.home).into_iter();
        let group = groups.find(|group| group.iter().any(|(node, _)| *node == own));
        match group.unwrap_or_default().split_first() {
            Some((&(master, endpoint), _)) if master != own => Role::Replica(Some(endpoint.clone())),
            Some((_, replicas)) => Role::Master(replicas.iter().map(|&(_, endpoint)| endpoint.clone()).collect()),
            None => Role::Master(Vec::new()),
        }
    }
}

/// Any node's read sees every acknowledged write, so no replica lags, and all offsets are 0.
impl Role {
    /// The name in `HELLO`.
    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::Master(_) => "master",
            Self::Replica(_) => "replica",
        }
    }

    /// The reply to `ROLE`.
    pub(crate) fn reply(&self) -> Value<'static> {
        let replica = |Endpoint { host, port }: &Endpoint| {
            Value::Array([host.as_str(), &port.to_string(), "0"].map(Value::bulk).into())
        };
        Value::Array(match self {
            Self::Master(replicas) => vec![
                Value::bulk("master"),
                Value::Integer(0),
                Value::Array(replicas.iter().map(replica).collect()),
            ],
            Self::Replica(master) => {
                let (host, port) = address(master.as_ref());
                vec![
                    Value::bulk("slave"),
                    Value::bulk(host),
                    Value::count(port),
                    Value::bulk(if master.is_some() { "connected" } else { "connect" }),
                    Value::Integer(0),
                ]
            }
        })
    }

    /// The lines of the section `Replication` in `INFO`.
    pub(crate) fn lines(&self) -> String {
        match self {
            Self::Master(replicas) => {
                let mut text = format!("role:master\r\nconnected_slaves:{}\r\n", replicas.len());
                for (place, Endpoint { host, port }) in replicas.iter().enumerate() {
                    let _ = write!(
                        text,
                        "slave{place}:ip={host},port={port},state=online,offset=0,lag=0\r\n"
                    );
                }
                text
            }
            Self::Replica(master) => {
                let (host, port) = address(master.as_ref());
                let link = if master.is_some() { "up" } else { "down" };
                format!(
                    "role:slave\r\nmaster_host:{host}\r\nmaster_port:{port}\r\nmaster_link_status:{link}\r\n\
                     slave_read_only:0\r\nconnected_slaves:0\r\n"
                )
            }
        }
    }
}

fn address(master: Option<&Endpoint>) -> (&str, u16) {
    master.map_or(("?", 0), |master| (&master.host, master.port))
}

/// The database that a master name stands for. Any name but `db0` to `db15` stands for database 0.
pub(crate) fn database_of(name: &[u8]) -> u8 {
    let is_named = |database: &u8| name == format!("db{database}").as_bytes();
    (0..DATABASES).find(is_named).unwrap_or(0)
}
