//! The Sentinel's port and `SENTINEL`, which prints the [views](crate::gateway::discovery::view).
//!
//! Every node serves every key. A client that keeps its connection after a master has moved only pays for the
//! forwarding.

use std::fmt::Write as _;

use super::{CUT_OFF, Dispatcher, Progress, handshake};
use crate::command::{Command, Flags, Kind, Word, integer};
use crate::gateway::discovery::view::View;
use crate::gateway::discovery::{Listed, run_id};
use crate::gateway::info::REDIS_VERSION;
use crate::gateway::settings::Patterns;
use crate::gateway::shared::Shared;
use crate::parser::Args;
use crate::topology::{Endpoint, Port};
use crate::value::{Error, Value};

/// Arguments of one `SENTINEL`.
const MAX_ARGUMENTS: usize = 128;

/// The syntax of each subcommand.
const SUBCOMMANDS: &[&str] = &[
    "CKQUORUM <name>",
    "CONFIG GET <pattern> [<pattern> ...]",
    "DEBUG",
    "GET-MASTER-ADDR-BY-NAME <name>",
    "GET-PRIMARY-ADDR-BY-NAME <name>",
    "INFO-CACHE [<name> ...]",
    "IS-MASTER-DOWN-BY-ADDR <host> <port> <epoch> <run-id>",
    "IS-PRIMARY-DOWN-BY-ADDR <host> <port> <epoch> <run-id>",
    "MASTER <name>",
    "MASTERS",
    "MYID",
    "PENDING-SCRIPTS",
    "PRIMARIES",
    "PRIMARY <name>",
    "REPLICAS <name>",
    "SENTINELS <name>",
    "SLAVES <name>",
    "HELP",
];

const NO_QUORUM: Error =
    Error::new("NOQUORUM The database has no leader: a majority of its replicas is needed to elect one");

/// A node as a Sentinel.
#[derive(Clone, Copy)]
struct Sentinel<'a> {
    shared: &'a Shared,
    /// It is asked on its own port, and not on one that serves data.
    is_own_port: bool,
}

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
            Command::Info => Ok(self.reply(&self.own_sentinel().info())),
            Command::Client if matches!(Word::new(args.at(1)).as_str(), "list" | "kill" | "unblock") => {
                handshake::client(self, args).map(|value| self.reply(&value))
            }
            Command::Client | Command::Role | Command::Sentinel | Command::Describe => self.server(command, args),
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
            return match verb.as_str() {
                // Sentinel's own way to send a client on. Ruby's client takes no error for that.
                "get-master-addr-by-name" | "get-primary-addr-by-name" => Ok(self.reply(&Value::NilArray)),
                "ckquorum" => Err(NO_QUORUM),
                _ => Err(CUT_OFF),
            };
        }
        if self.awaits_topology() {
            return Ok(Progress::Postponed);
        }
        let sentinel = self.own_sentinel();
        let shared = &*self.shared;
        let name = || {
            shared.config.shared_state.note_master_name(args.at(2));
            args.at(2)
        };
        let value = match (verb.as_str(), args.len()) {
            ("get-master-addr-by-name" | "get-primary-addr-by-name", 3) => {
                let Endpoint { host, port } = &shared.views().named(name()).master().1.standalone;
                Value::Array(vec![Value::bulk(host.as_str()), Value::bulk(port.to_string())])
            }
            ("master" | "primary", 3) => sentinel.describe_master(name()),
            ("masters" | "primaries", 2) => {
                let names = shared.views().master_names();
                Value::Array(names.map(|name| sentinel.describe_master(name.as_bytes())).collect())
            }
            ("replicas" | "slaves", 3) => sentinel.describe_replicas(shared.views().named(name())),
            ("sentinels", 3) => {
                // A client may ask this before it subscribes, and nothing else.
                name();
                let describe = |other: Listed<'_>| describe(run_id(other.0).as_bytes(), other, "sentinel", &[]);
                Value::Array(sentinel.others().map(describe).collect())
            }
            ("myid", 2) => Value::bulk(run_id(shared.node.id)),
            ("ckquorum", 3) if !shared.views().named(args.at(2)).has_leader() => return Err(NO_QUORUM),
            ("ckquorum", 3) => {
                let count = sentinel.others().count() + 1;
                Value::Status(
                    format!("OK {count} usable Sentinels. Quorum and failover authorization can be reached").into(),
                )
            }
            ("is-master-down-by-addr" | "is-primary-down-by-addr", 6) => sentinel.is_master_down(args)?,
            ("info-cache", ..=MAX_ARGUMENTS) => sentinel.info_cache(args),
            ("config", 4..=MAX_ARGUMENTS) if Word::new(args.at(2)).as_str() == "get" => sentinel.settings(args)?,
            // It runs no scripts, and has no timers of its own.
            ("pending-scripts", 2) => Value::Array(Vec::new()),
            ("debug", 2) => Value::Map(Vec::new()),
            _ => super::help::help_or_refusal(Command::Sentinel, SUBCOMMANDS, args)?,
        };
        Ok(self.reply(&value))
    }

    fn own_sentinel(&self) -> Sentinel<'_> {
        Sentinel {
            shared: self.shared,
            is_own_port: self.client.modes.port() == Port::Sentinel,
        }
    }
}

impl<'a> Sentinel<'a> {
    /// The other nodes' Sentinels, on the kind of port that the client uses.
    fn others(self) -> impl Iterator<Item = Listed<'a>> {
        self.shared.discovery.others().filter_map(move |(node, endpoints)| {
            let own = endpoints.sentinel.as_ref();
            Some((node, if self.is_own_port { own? } else { &endpoints.standalone }))
        })
    }

    /// A replica without a role port calls itself a master, so only the Sentinel's own port lists it.
    fn replicas(self, view: View<'a>) -> impl Iterator<Item = Listed<'a>> {
        let listed = view.replicas();
        let listed = listed.filter(move |(_, endpoints)| self.is_own_port || endpoints.role.is_some());
        listed.map(|(node, endpoints)| (node, endpoints.role_or_standalone()))
    }

    fn describe_master(self, name: &[u8]) -> Value<'static> {
        let view = self.shared.views().named(name);
        let (node, endpoints) = view.master();
        let more = [
            ["role-reported", "master"],
            ["num-slaves", &self.replicas(view).count().to_string()],
            ["num-other-sentinels", &self.others().count().to_string()],
        ];
        describe(name, (node, &endpoints.standalone), "master", &more)
    }

    fn describe_replicas(self, view: View<'a>) -> Value<'static> {
        let Endpoint { host, port } = &view.master().1.standalone;
        let more = [
            ["role-reported", "slave"],
            ["master-link-status", "ok"],
            ["master-host", host],
            ["master-port", &port.to_string()],
            ["slave-priority", "100"],
        ];
        let describe = |replica: Listed<'_>| describe(replica.1.to_string().as_bytes(), replica, "slave", &more);
        Value::Array(self.replicas(view).map(describe).collect())
    }

    /// Whether an address is that of a master which is down. The reply has no vote, since the shards hold the
    /// elections.
    fn is_master_down(self, args: Args<'_>) -> Result<Value<'static>, Error> {
        let port = integer(args.at(3))?;
        let _epoch = integer(args.at(4))?;
        let is_down = self.shared.views().master_names().any(|name| {
            let (node, endpoints) = self.shared.views().named(name.as_bytes()).master();
            let address = &endpoints.standalone;
            (address.host.as_bytes(), i64::from(address.port)) == (args.at(2), port)
                && self.shared.discovery.member(node).is_none()
        });
        let fields = vec![Value::Integer(is_down.into()), Value::bulk("*"), Value::Integer(0)];
        Ok(Value::Array(fields))
    }

    /// For each name, the section `Replication` of its master and of its replicas, after its age of 0.
    fn info_cache(self, args: Args<'_>) -> Value<'static> {
        let is_asked = |name: &String| args.len() == 2 || args.from(2).any(|asked| asked == name.as_bytes());
        let describe = |name: String| {
            let view = self.shared.views().named(name.as_bytes());
            let nodes = [view.master().0].into_iter();
            let sections = nodes.chain(self.replicas(view).map(|(node, _)| node)).map(|node| {
                let text = format!("# Replication\r\n{}", view.role(node, Port::Role).lines());
                Value::Array(vec![Value::Integer(0), Value::bulk(text)])
            });
            [Value::bulk(name.as_str()), Value::Array(sections.collect())]
        };
        Value::Array(
            self.shared
                .views()
                .master_names()
                .filter(is_asked)
                .flat_map(describe)
                .collect(),
        )
    }

    /// `SENTINEL CONFIG GET`.
    fn settings(self, args: Args<'_>) -> Result<Value<'static>, Error> {
        let Endpoint { host, port } = self.address();
        let settings = [
            ["resolve-hostnames", "yes"],
            ["announce-hostnames", "yes"],
            ["announce-ip", host],
            ["announce-port", &port.to_string()],
        ];
        Ok(Patterns::new(args.from(3))?.select(settings.into_iter()))
    }

    fn address(self) -> &'a Endpoint {
        let own = &self.shared.config.endpoints;
        own.sentinel
            .as_ref()
            .filter(|_| self.is_own_port)
            .unwrap_or(&own.standalone)
    }

    /// Its `INFO`, whichever sections are asked for.
    fn info(self) -> Value<'static> {
        let mut text = format!(
            "# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:sentinel\r\nserver_name:generation\r\nrun_id:{}\r\n\
             tcp_port:{}\r\n\r\n# Sentinel\r\nsentinel_masters:{}\r\nsentinel_tilt:0\r\n",
            run_id(self.shared.node.id),
            self.address().port,
            self.shared.views().master_names().count()
        );
        let sentinels = self.others().count() + 1;
        for (place, name) in self.shared.views().master_names().enumerate() {
            let view = self.shared.views().named(name.as_bytes());
            let address = &view.master().1.standalone;
            let replicas = self.replicas(view).count();
            let _ = write!(
                text,
                "master{place}:name={name},status=ok,address={address},slaves={replicas},sentinels={sentinels}\r\n"
            );
        }
        Value::Verbatim(text)
    }
}

fn describe(name: &[u8], (node, endpoint): Listed<'_>, flags: &str, more: &[[&str; 2]]) -> Value<'static> {
    let port = endpoint.port.to_string();
    let id = run_id(node);
    let rest = ["ip", &endpoint.host, "port", &port, "runid", &id, "flags", flags];
    let rest = rest.iter().chain(more.as_flattened()).map(|word| Value::bulk(*word));
    Value::Map(
        [Value::bulk("name"), Value::bulk(name)]
            .into_iter()
            .chain(rest)
            .collect(),
    )
}
