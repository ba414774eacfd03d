//! The Sentinel's port, `SENTINEL` and `ROLE`.
//!
//! Every node serves every key, so each can be a master. A client that keeps its connection after a leader has moved only pays for the
//! forwarding.

use std::fmt::Write as _;

use super::labels::Role;
use super::{CUT_OFF, Dispatcher, Progress, handshake};
use crate::command::{Command, Flags, Kind, Word};
use crate::gateway::discovery::run_id;
use crate::gateway::events::{master, master_names};
use crate::gateway::info::REDIS_VERSION;
use crate::gateway::shared::Shared;
use crate::parser::Args;
use crate::topology::{Endpoint, Port};
use crate::value::{Error, Value};

impl Dispatcher<'_> {
    /// Executes a command of the Sentinel's port. None makes a request, so its client may have no identity.
    pub(super) fn as_sentinel(&mut self, command: Command, args: Args<'_>) -> Result<Progress, Error> {
        if !self.client.is_admitted(&self.shared.config) && !command.has(Flags::ANONYMOUS) {
            return Err(super::NO_AUTH);
        }
        if self.client.subscriptions.any()
            && let Some(value) = self.while_subscribed(command, args)
        {
            return Ok(self.reply(&value));
        }
        match command {
            Command::Info if self.awaits_topology() => Ok(Progress::Postponed),
            Command::Info => Ok(self.reply(&info(self.shared))),
            Command::Client => handshake::client(self, args).map(|value| self.reply(&value)),
            Command::Role | Command::Sentinel | Command::Describe => self.server(command, args),
            _ if command.has(Flags::ANONYMOUS) || command.subscribes() => self.server(command, args),
            _ if command.spec().kind == Kind::Constant => self.data(command, args),
            _ => Err(format!(
                "ERR unknown command '{}': this is the Sentinel's port, and data is at {}",
                command.spec().name,
                self.shared.config.endpoints.standalone
            )
            .into()),
        }
    }

    pub(super) fn sentinel(&mut self, args: Args<'_>) -> Result<Progress, Error> {
        let verb = Word::new(args.at(1));
        self.client.subscriptions.note_sentinel_command();
        if self.host.is_cut_off() {
            // Sentinel's own way to send a client on. Ruby's client takes no error for that.
            if verb.as_str() == "get-master-addr-by-name" {
                return Ok(self.reply(&Value::NilArray));
            }
            return Err(CUT_OFF);
        }
        if self.awaits_topology() {
            return Ok(Progress::Postponed);
        }
        let (shared, is_own_port) = (&*self.shared, self.client.modes.port() == Port::Sentinel);
        if let Some(name) = args.get(2) {
            shared.config.board.note_master_name(name);
        }
        let value = match (verb.as_str(), args.len()) {
            ("get-master-addr-by-name" | "get-primary-addr-by-name", 3) => {
                let (_, Endpoint { host, port }) = master(args.at(2), shared);
                Value::Array(vec![Value::bulk(host.as_str()), Value::bulk(port.to_string())])
            }
            ("master" | "primary", 3) => describe_master(args.at(2), is_own_port, shared),
            ("masters" | "primaries", 2) => {
                let names = master_names(shared);
                Value::Array(
                    names
                        .map(|name| describe_master(name.as_bytes(), is_own_port, shared))
                        .collect(),
                )
            }
            ("replicas" | "slaves", 3) => Value::Array(replicas(args.at(2), is_own_port, shared)),
            ("sentinels", 3) => {
                let others = sentinels(is_own_port, shared);
                Value::Array(
                    others
                        .map(|other| Value::Map(describe(run_id(other.0).as_bytes(), other, "sentinel")))
                        .collect(),
                )
            }
            ("myid", 2) => Value::bulk(run_id(shared.node.id)),
            (
                name
                @ ("get-master-addr-by-name" | "master" | "masters" | "replicas" | "slaves" | "sentinels" | "myid"),
                _,
            ) => return Err(Error::arity(&format!("sentinel|{name}"))),
            _ => return Err(Error::subcommand(args.at(1))),
        };
        Ok(self.reply(&value))
    }

    pub(super) fn role(&mut self) -> Progress {
        let value = match self.client.role() {
            Role::Master => vec![Value::bulk("master"), Value::Integer(0), Value::Array(Vec::new())],
            Role::Sentinel => vec![
                Value::bulk("sentinel"),
                Value::Array(master_names(self.shared).map(Value::bulk).collect()),
            ],
            Role::Replica => {
                let Endpoint { host, port } = self.own_master();
                vec![
                    Value::bulk("slave"),
                    Value::bulk(host),
                    Value::count(port),
                    Value::bulk("connected"),
                    Value::Integer(0),
                ]
            }
        };
        self.reply(&Value::Array(value))
    }

    /// Whether `INFO` is about which node is the one primary.
    ///
    /// valkey-glide sends `INFO replication` to all nodes, and takes only one master. `StackExchange.Redis` sends the same in database 0, and
    /// would not write to a replica. ioredis sends a plain `INFO`, and would leave one.
    pub(super) fn asks_for_primary(&self, args: Args<'_>) -> bool {
        let is_glide = self.client.library().to_ascii_lowercase().contains("glide");
        let is_unsharded = self.client.database != 0 && self.shared.home_shard(self.client.database).is_some();
        !self.client.is_cluster()
            && args.len() == 2
            && Word::new(args.at(1)).as_str() == "replication"
            && (is_glide || is_unsharded)
    }

    /// The master that `INFO` names, if it says that this node is a replica.
    pub(super) fn master_in_info(&self, args: Args<'_>) -> Option<Endpoint> {
        if self.client.role() == Role::Replica {
            return Some(self.own_master());
        }
        let shard = self.shared.home_shard(self.client.database).unwrap_or(0);
        let (leader, endpoints) = self.shared.discovery.leader(shard)?;
        (leader != self.shared.node.id && self.asks_for_primary(args)).then(|| endpoints.standalone.clone())
    }

    fn own_master(&self) -> Endpoint {
        master(format!("db{}", self.client.database).as_bytes(), self.shared)
            .1
            .clone()
    }
}

/// The other nodes' Sentinels, on the kind of port that the client uses.
fn sentinels(is_own_port: bool, shared: &Shared) -> impl Iterator<Item = (u64, &Endpoint)> {
    shared.discovery.others().filter_map(move |(node, endpoints)| {
        Some((
            node,
            if is_own_port {
                endpoints.sentinel.as_ref()?
            } else {
                &endpoints.standalone
            },
        ))
    })
}

/// Every node but the master. Only the Sentinel's own port lists them.
fn replicas(name: &[u8], is_own_port: bool, shared: &Shared) -> Vec<Value<'static>> {
    let (master, Endpoint { host, port }) = master(name, shared);
    let nodes = shared
        .discovery
        .others()
        .chain([(shared.node.id, &shared.config.endpoints)]);
    let describe = |(node, endpoint): (u64, &Endpoint)| {
        let (mut fields, port) = (
            describe(endpoint.to_string().as_bytes(), (node, endpoint), "slave"),
            port.to_string(),
        );
        let rest = [
            ["role-reported", "slave"],
            ["master-link-status", "ok"],
            ["master-host", host],
            ["master-port", &port],
            ["slave-priority", "100"],
        ];
        fields.extend(rest.into_iter().flatten().map(Value::bulk));
        Value::Map(fields)
    };
    let others = nodes.filter(|(node, _)| is_own_port && *node != master);
    others
        .map(|(node, endpoints)| describe((node, &endpoints.standalone)))
        .collect()
}

fn describe_master(name: &[u8], is_own_port: bool, shared: &Shared) -> Value<'static> {
    let others = sentinels(is_own_port, shared).count().to_string();
    let replicas = if is_own_port {
        shared.discovery.others().count()
    } else {
        0
    }
    .to_string();
    let mut fields = describe(name, master(name, shared), "master");
    let rest = [
        "role-reported",
        "master",
        "num-slaves",
        &replicas,
        "num-other-sentinels",
        &others,
    ];
    fields.extend(rest.map(Value::bulk));
    Value::Map(fields)
}

fn describe(name: &[u8], (node, endpoint): (u64, &Endpoint), flags: &str) -> Vec<Value<'static>> {
    let (port, id) = (endpoint.port.to_string(), run_id(node));
    let rest = ["ip", &endpoint.host, "port", &port, "runid", &id, "flags", flags];
    let name = [Value::bulk("name"), Value::bulk(name)];
    name.into_iter().chain(rest.map(Value::bulk)).collect()
}

/// A Sentinel's `INFO`, whichever sections are asked for.
fn info(shared: &Shared) -> Value<'static> {
    let port = shared
        .config
        .endpoints
        .sentinel
        .as_ref()
        .map_or(0, |endpoint| endpoint.port);
    let (replicas, sentinels) = (shared.discovery.others().count(), sentinels(true, shared).count() + 1);
    let mut text = format!(
        "# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:sentinel\r\nserver_name:generation\r\nrun_id:{}\r\ntcp_port:{port}\r\n\r\n\
         # Sentinel\r\nsentinel_masters:{}\r\nsentinel_tilt:0\r\n",
        run_id(shared.node.id),
        master_names(shared).count()
    );
    for (place, name) in master_names(shared).enumerate() {
        let (_, address) = master(name.as_bytes(), shared);
        let _ = write!(
            text,
            "master{place}:name={name},status=ok,address={address},slaves={replicas},sentinels={sentinels}\r\n"
        );
    }
    Value::Verbatim(text)
}
