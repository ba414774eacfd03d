//! The Redis Cluster port: `CLUSTER`, and redirects.
//!
//! `CLUSTER` prints the [view](crate::gateway::discovery::view) of the selected database. A command is redirected only once the
//! connection's earlier ones are answered, so that its repetition elsewhere cannot overtake them.

use std::fmt::Write as _;

use generation_proto::limits::SLOTS;
use generation_proto::slot::slot_of;

use super::help::help_or_refusal;
use super::{Dispatcher, Progress, only_slot};
use crate::command::{Command, Kind, Word, integer};
use crate::gateway::barrier::Barrier;
use crate::gateway::discovery::run_id;
use crate::gateway::discovery::view::Group;
use crate::gateway::introspection::slot_stats::SlotStats;
use crate::gateway::listing::Listing;
use crate::gateway::tasks::Task;
use crate::parser::Args;
use crate::topology::Endpoint;
use crate::value::{Error, PAGE, Value, shown};

const DOWN: Error = Error::new("CLUSTERDOWN This node cannot reach a majority of most shards: use another node");

/// The syntax of each subcommand.
const SUBCOMMANDS: &[&str] = &[
    "COUNT-FAILURE-REPORTS <node-id>",
    "COUNTKEYSINSLOT <slot>",
    "GETKEYSINSLOT <slot> <count>",
    "GETSLOTMIGRATIONS",
    "INFO",
    "KEYSLOT <key>",
    "LINKS",
    "MYID",
    "MYSHARDID",
    "NODES",
    "REPLICAS <node-id>",
    "SHARDS",
    "SLAVES <node-id>",
    "SLOT-STATS (SLOTSRANGE <first> <last>|ORDERBY key-count [LIMIT <count>] [ASC|DESC])",
    "SLOTS",
    "HELP",
];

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
        let is_cut_off = self.host.is_cut_off();
        let own = self.shared.node.id;
        let groups = || self.shared.views().of(self.client.database).groups();
        let value = match (Word::new(args.at(1)).as_str(), args.len()) {
            ("countkeysinslot", 3) | ("getkeysinslot", 4) => return self.keys_in_slot(args),
            ("slot-stats", 4..) => return self.slot_stats(args),
            ("slots" | "shards" | "nodes", 2) | ("replicas" | "slaves", 3) if is_cut_off => return Err(DOWN),
            ("slots", 2) => slots(&groups()),
            ("shards", 2) => shards(&groups(), self.shared.config.is_tls),
            ("nodes", 2) => nodes(&groups(), own),
            ("replicas" | "slaves", 3) => replicas(&groups(), args.at(2), own)?,
            ("info", 2) => info(&groups(), is_cut_off),
            ("myid", 2) => Value::bulk(run_id(own)),
            ("myshardid", 2) => Value::bulk(run_id(group_of(&groups(), own).map_or(own, |group| group.nodes[0].0))),
            ("keyslot", 3) => Value::count(slot_of(args.at(2))),
            // Only nodes that are up are known.
            ("count-failure-reports", 3) => find(&groups(), args.at(2)).map(|_| Value::Integer(0))?,
            // There is no cluster bus, and no slot is ever on two nodes.
            ("links" | "getslotmigrations", 2) => Value::Array(Vec::new()),
            _ => help_or_refusal(command, SUBCOMMANDS, args)?,
        };
        Ok(self.reply(&value))
    }

    /// `CLUSTER SLOT-STATS`, which reads all keys of this node's slots.
    fn slot_stats(&mut self, args: Args<'_>) -> Result<Progress, Error> {
        if !self.is_idle {
            return Ok(Progress::Postponed);
        }
        let groups = self.shared.views().of(self.client.database).groups();
        let owned = group_of(&groups, self.shared.node.id).map_or(&[][..], |group| &group.ranges);
        Ok(self.list(Listing::of_slots(
            SlotStats::new(args, owned)?,
            self.client.database,
            self.shared,
        )?))
    }

    /// `CLUSTER COUNTKEYSINSLOT` and `GETKEYSINSLOT`. No index has a slot's keys, so they read all keys of its shard.
    fn keys_in_slot(&mut self, args: Args<'_>) -> Result<Progress, Error> {
        let is_count = args.len() == 3;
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
        Ok(self.list(Listing::of_slot(slot, most, self.client.database, self.shared)?))
    }

    fn list(&mut self, listing: Listing) -> Progress {
        self.client.barrier = Barrier::Task(Box::new(Task::of_listing(listing, self.shared)));
        Progress::Taken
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
        let shard = home.unwrap_or_else(|| self.shared.scheduler.shard_of(slot));
        let endpoint = self.shared.discovery.redirect(shard)?;
        if !self.is_idle {
            return Some(Progress::Postponed);
        }
        let moved = Error::from(format!("MOVED {slot} {endpoint}"));
        self.shared.counters.redirects += 1;
        self.client.transaction.mark_aborted();
        Some(self.reply(&moved.into()))
    }
}

fn group_of<'a, 'b>(groups: &'a [Group<'b>], node: u64) -> Option<&'a Group<'b>> {
    let mut groups = groups.iter();
    groups.find(|group| group.nodes.iter().any(|(other, _)| *other == node))
}

/// The group of the node with this id, and the node's place in it.
fn find<'a, 'b>(groups: &'a [Group<'b>], id: &[u8]) -> Result<(&'a Group<'b>, usize), Error> {
    let is_meant = |(node, _): &(u64, &Endpoint)| run_id(*node).as_bytes() == id;
    let mut groups = groups.iter();
    let found = groups.find_map(|group| Some((group, group.nodes.iter().position(is_meant)?)));
    found.ok_or_else(|| format!("ERR Unknown node {}", shown(id)).into())
}

fn slots(masters: &[Group<'_>]) -> Value<'static> {
    let mut ranges: Vec<_> = masters
        .iter()
        .flat_map(|master| master.ranges.iter().map(move |range| (*range, master)))
        .collect();
    ranges.sort_unstable_by_key(|(range, _)| *range);
    let describe = |([first, last], master): ([u16; 2], &Group<'_>)| {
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

fn shards(masters: &[Group<'_>], is_tls: bool) -> Value<'static> {
    let node = |(place, (node, endpoint)): (usize, &(u64, &Endpoint))| {
        Value::map([
            ("id", Value::bulk(run_id(*node))),
            (if is_tls { "tls-port" } else { "port" }, Value::count(endpoint.port)),
            ("ip", Value::bulk(endpoint.host.as_str())),
            ("endpoint", Value::bulk(endpoint.host.as_str())),
            ("role", Value::bulk(if place == 0 { "master" } else { "replica" })),
            ("replication-offset", Value::Integer(0)),
            ("health", Value::bulk("online")),
        ])
    };
    let describe = |master: &Group<'_>| {
        let slots = master.ranges.iter().flatten().copied().map(Value::count).collect();
        let nodes = master.nodes.iter().enumerate().map(node).collect();
        let id = Value::bulk(run_id(master.nodes[0].0));
        Value::map([
            ("slots", Value::Array(slots)),
            ("nodes", Value::Array(nodes)),
            ("id", id),
        ])
    };
    Value::Array(masters.iter().map(describe).collect())
}

fn nodes(masters: &[Group<'_>], own: u64) -> Value<'static> {
    let mut text = String::new();
    for group in masters {
        for place in 0..group.nodes.len() {
            let _ = writeln!(text, "{}", line(group, place, own));
        }
    }
    Value::Verbatim(text)
}

fn replicas(masters: &[Group<'_>], id: &[u8], own: u64) -> Result<Value<'static>, Error> {
    let (group, 0) = find(masters, id)? else {
        return Err(Error::new("ERR The specified node is not a master"));
    };
    let lines = (1..group.nodes.len()).map(|place| Value::bulk(line(group, place, own)));
    Ok(Value::Array(lines.collect()))
}

/// The line in `CLUSTER NODES` of one node of a group.
fn line(Group { nodes, ranges }: &Group<'_>, place: usize, own: u64) -> String {
    let (node, endpoint) = nodes[place];
    let myself = if node == own { "myself," } else { "" };
    let mut text = format!("{} {endpoint}@0 {myself}", run_id(node));
    if place > 0 {
        let _ = write!(text, "slave {} 0 0 0 connected", run_id(nodes[0].0));
        return text;
    }
    text.push_str("master - 0 0 0 connected");
    for [first, last] in ranges {
        let _ = write!(text, " {first}-{last}");
    }
    text
}

fn info(masters: &[Group<'_>], is_cut_off: bool) -> Value<'static> {
    let (state, working) = if is_cut_off { ("fail", 0) } else { ("ok", SLOTS) };
    let known: usize = masters.iter().map(|master| master.nodes.len()).sum();
    Value::Verbatim(format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{working}\r\ncluster_slots_pfail:0\r\n\
         cluster_slots_fail:{}\r\ncluster_known_nodes:{known}\r\ncluster_size:{}\r\ncluster_current_epoch:0\r\n\
         cluster_my_epoch:0\r\n",
        SLOTS - working,
        masters.len()
    ))
}
