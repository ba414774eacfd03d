//! The Redis Cluster port: `CLUSTER`, and redirects.
//!
//! A node is the master of the slots that it leads. One without slots is listed as a replica, because clients forget every other node, and
//! could be left with a single master. A command is redirected only once the connection's earlier ones are answered, so that its repetition
//! elsewhere cannot overtake them.

use std::fmt::Write as _;

use generation_proto::limits::SLOTS;
use generation_proto::slot::slot_of;

use super::{Dispatcher, Progress, only_slot};
use crate::command::{Command, Kind, Word, integer};
use crate::gateway::barrier::Barrier;
use crate::gateway::discovery::run_id;
use crate::gateway::shared::Shared;
use crate::gateway::tasks::Task;
use crate::parser::Args;
use crate::topology::Endpoint;
use crate::value::{Error, PAGE, Value};

const DOWN: Error = Error::new("CLUSTERDOWN This node cannot reach a majority of most shards: use another node");

/// A master's slots, as inclusive ranges, and its nodes: itself, and then those that are listed as its replicas.
struct Master<'a> {
    nodes: Vec<(u64, &'a Endpoint)>,
    ranges: Vec<[u16; 2]>,
}

impl Dispatcher<'_> {
    /// `CLUSTER`, and the commands that only cluster clients send.
    pub(super) fn cluster(&mut self, command: Command, args: Args<'_>) -> Result<Progress, Error> {
        if !self.client.is_cluster() && matches!(command, Command::Cluster | Command::Asking) {
            self.shared.counters.unsupported += 1;
            return Err(format!(
                "ERR This instance has cluster support disabled. Any node serves any key on this port, and cluster clients use \
                 `redis.cluster_listen`, see {PAGE}"
            )
            .into());
        }
        if command != Command::Cluster {
            if command != Command::Asking {
                self.client.reads_anywhere = command == Command::ReadOnly;
            }
            return Ok(self.reply(&Value::OK));
        }
        if self.awaits_topology() {
            return Ok(Progress::Postponed);
        }
        if matches!(Word::new(args.at(1)).as_str(), "countkeysinslot" | "getkeysinslot") {
            return self.keys_in_slot(args);
        }
        let (is_cut_off, own) = (self.host.is_cut_off(), self.shared.node.id);
        let masters = || masters(self.client.database, self.shared);
        let value = match (Word::new(args.at(1)).as_str(), args.len()) {
            ("slots" | "shards" | "nodes", 2) if is_cut_off => return Err(DOWN),
            ("slots", 2) => slots(&masters()),
            ("shards", 2) => shards(&masters(), self.shared.config.is_tls),
            ("nodes", 2) => nodes(&masters(), own),
            ("info", 2) => info(&masters(), is_cut_off),
            ("myid", 2) => Value::bulk(run_id(own)),
            ("keyslot", 3) => Value::count(slot_of(args.at(2))),
            (name @ ("slots" | "shards" | "nodes" | "info" | "myid" | "keyslot"), _) => {
                return Err(Error::arity(&format!("cluster|{name}")));
            }
            _ => return Err(Error::subcommand(args.at(1))),
        };
        Ok(self.reply(&value))
    }

    /// `CLUSTER COUNTKEYSINSLOT` and `GETKEYSINSLOT`. No index has a slot's keys, so they read all keys of its shard.
    fn keys_in_slot(&mut self, args: Args<'_>) -> Result<Progress, Error> {
        let name = Word::new(args.at(1));
        let is_count = name.as_str() == "countkeysinslot";
        if args.len() != if is_count { 3 } else { 4 } {
            return Err(Error::arity(&format!("cluster|{}", name.as_str())));
        }
        let slot = u16::try_from(integer(args.at(2))?).ok().filter(|slot| *slot < SLOTS);
        let most = args.get(3).map(integer).transpose()?.map(usize::try_from).transpose();
        let (Some(slot), Ok(most)) = (slot, most) else {
            return Err(Error::new(if is_count {
                "ERR Invalid slot"
            } else {
                "ERR Invalid slot or number of keys"
            }));
        };
        if !self.is_idle {
            return Ok(Progress::Postponed);
        }
        let task = Task::of_slot(slot, most, self.client.database, self.shared)?;
        self.client.barrier = Barrier::Task(Box::new(task));
        Ok(Progress::Taken)
    }

    /// Redirects a cluster client's command, if another node leads its slot.
    pub(super) fn redirect(&mut self, command: Command, args: Args<'_>) -> Option<Progress> {
        // The keys that it watches are known only here.
        if !self.shared.discovery.is_known() || !self.client.transaction.watches().is_empty() {
            return None;
        }
        if (self.client.reads_anywhere && command.spec().kind == Kind::Read)
            || command.publishes()
            || command.subscribes()
        {
            return None;
        }
        let slot = only_slot(command.keys(args).map(slot_of)).filter(|slot| *slot < SLOTS)?;
        let home = self.shared.home_shard(self.client.database);
        let shard = home.unwrap_or_else(|| self.shared.calls.shard_of(slot));
        let endpoint = self.shared.discovery.redirect(shard)?;
        if !self.is_idle {
            return Some(Progress::Postponed);
        }
        let moved = Error::from(format!("MOVED {slot} {endpoint}"));
        self.shared.counters.redirects += 1;
        self.client.transaction.spoil();
        Some(self.reply(&moved.into()))
    }
}

fn masters(database: u8, shared: &Shared) -> Vec<Master<'_>> {
    let (nodes, home) = (shared.discovery.masters(), shared.home_shard(database));
    let empty = |&node| Master {
        nodes: vec![node],
        ranges: Vec::new(),
    };
    let mut masters: Vec<_> = nodes.iter().map(empty).collect();
    for range in shared.calls.ranges() {
        let master = shared.discovery.master(home.unwrap_or(range.shard), &nodes);
        let place = master.and_then(|(node, _)| nodes.binary_search_by_key(&node, |(other, _)| *other).ok());
        let Some(place) = place else { continue };
        let ranges = &mut masters[place].ranges;
        match ranges.last_mut() {
            Some([_, last]) if *last + 1 == range.first => *last = range.last,
            _ => ranges.push([range.first, range.last]),
        }
    }
    let idle: Vec<_> = masters.extract_if(.., |master| master.ranges.is_empty()).collect();
    for (replica, place) in idle.into_iter().zip((0..masters.len()).cycle()) {
        masters[place].nodes.extend(replica.nodes);
    }
    masters
}

fn slots(masters: &[Master<'_>]) -> Value<'static> {
    let mut ranges: Vec<_> = masters
        .iter()
        .flat_map(|master| master.ranges.iter().map(move |range| (*range, master)))
        .collect();
    ranges.sort_unstable_by_key(|(range, _)| *range);
    let describe = |([first, last], master): ([u16; 2], &Master<'_>)| {
        let nodes = master.nodes.iter().map(|(node, endpoint)| {
            Value::Array(vec![
                Value::bulk(endpoint.host.as_str()),
                Value::count(endpoint.port),
                Value::bulk(run_id(*node)),
                Value::Map(Vec::new()),
            ])
        });
        Value::Array([first, last].map(Value::count).into_iter().chain(nodes).collect())
    };
    Value::Array(ranges.into_iter().map(describe).collect())
}

fn shards(masters: &[Master<'_>], is_tls: bool) -> Value<'static> {
    let map = |fields: Vec<(&str, Value<'static>)>| {
        let pairs = fields.into_iter().flat_map(|(name, value)| [Value::bulk(name), value]);
        Value::Map(pairs.collect())
    };
    let node = |(place, (node, endpoint)): (usize, &(u64, &Endpoint))| {
        map(vec![
            ("id", Value::bulk(run_id(*node))),
            (if is_tls { "tls-port" } else { "port" }, Value::count(endpoint.port)),
            ("ip", Value::bulk(endpoint.host.as_str())),
            ("endpoint", Value::bulk(endpoint.host.as_str())),
            ("role", Value::bulk(if place == 0 { "master" } else { "replica" })),
            ("replication-offset", Value::Integer(0)),
            ("health", Value::bulk("online")),
        ])
    };
    let describe = |master: &Master<'_>| {
        let slots = master.ranges.iter().flatten().copied().map(Value::count).collect();
        let nodes = master.nodes.iter().enumerate().map(node).collect();
        map(vec![("slots", Value::Array(slots)), ("nodes", Value::Array(nodes))])
    };
    Value::Array(masters.iter().map(describe).collect())
}

fn nodes(masters: &[Master<'_>], own: u64) -> Value<'static> {
    let mut text = String::new();
    for Master { nodes, ranges } in masters {
        for (place, (node, endpoint)) in nodes.iter().enumerate() {
            let myself = if *node == own { "myself," } else { "" };
            let _ = write!(text, "{} {endpoint}@0 {myself}", run_id(*node));
            if place > 0 {
                let _ = writeln!(text, "slave {} 0 0 0 connected", run_id(nodes[0].0));
                continue;
            }
            text.push_str("master - 0 0 0 connected");
            for [first, last] in ranges {
                let _ = write!(text, " {first}-{last}");
            }
            text.push('\n');
        }
    }
    Value::Verbatim(text)
}

fn info(masters: &[Master<'_>], is_cut_off: bool) -> Value<'static> {
    let (state, working) = if is_cut_off { ("fail", 0) } else { ("ok", SLOTS) };
    let known: usize = masters.iter().map(|master| master.nodes.len()).sum();
    Value::Verbatim(format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{working}\r\ncluster_slots_pfail:0\r\n\
         cluster_slots_fail:{}\r\ncluster_known_nodes:{known}\r\ncluster_size:{}\r\n",
        SLOTS - working,
        masters.len()
    ))
}
