//! What tools ask a server about itself: `CLIENT LIST`, `KILL` and `UNBLOCK`, `WAIT`, `WAITAOF`, `LATENCY`, `MONITOR`
//! and `ACL`.

use std::time::Duration;

use super::{Client, Dispatcher, Progress};
use crate::command::{Command, Word, integer};
use crate::gateway::host::refusal;
use crate::gateway::introspection::clients::Filter;
use crate::gateway::introspection::monitor::Monitors;
use crate::gateway::messages::outbox::{Question, Scope};
use crate::gateway::messages::registry::Topic;
use crate::gateway::shared::Shared;
use crate::parser::Args;
use crate::value::{Error, Protocol, Value};
use crate::word::timeout_ms;

impl Dispatcher<'_> {
    /// `CLIENT LIST` and `UNBLOCK` reach the connections of the client's identity, or all for an administrator. `CLIENT KILL` needs one.
    pub(super) fn other_clients(&mut self, args: Args<'_>) -> Result<Progress, Error> {
        let id = self.client.id;
        let is_administrator = self.host.is_administrator(self.client.id);
        let only = self.client.identity.as_deref().filter(|_| !is_administrator);
        let request = Filter::request(self.client.number, only, args)?;
        let verb = Word::new(args.at(1));
        let question = if verb.as_str() == "list" {
            Question::ListClients
        } else if verb.as_str() == "unblock" {
            Question::ActOnClients { is_single: false }
        } else if is_administrator {
            self.host.audit(id, "ClientKill");
            Question::ActOnClients {
                is_single: args.len() == 3,
            }
        } else {
            let reason = self
                .host
                .refuse(id, "ClientKill", "close connections: that needs the `admin` permission");
            return Err(refusal(&reason));
        };
        Ok(self.ask(self.scope(), request, question))
    }

    /// Answers `MONITOR` once all cores record for it.
    pub(super) fn monitor(&mut self) -> Result<Progress, Error> {
        let id = self.client.id;
        if !self.host.is_administrator(id) {
            let action = "see the commands of other clients: that needs the `admin` permission";
            return Err(refusal(&self.host.refuse(id, "Monitor", action)));
        }
        if self.client.modes.is_monitor() {
            return Ok(self.reply(&Value::OK));
        }
        self.host.audit(id, "Monitor");
        let scope = self.scope();
        let request = Monitors::request(self.client.number, true);
        Ok(self.ask(scope, request, Question::Monitor(scope)))
    }

    pub(super) fn stop_monitoring(&mut self) {
        self.client.modes.set_monitor(false);
        self.shared
            .introspection
            .monitors()
            .remove(self.client.id, self.shared.messages.outbox_mut());
    }

    /// The cores whose connections a command is about. Redis Cluster clients ask every master.
    const fn scope(&self) -> Scope {
        if self.client.is_cluster() {
            Scope::Node
        } else {
            Scope::Cluster
        }
    }

    /// `ACL WHOAMI`. The rest of `ACL` is `generation access`.
    pub(super) fn acl(&self, args: Args<'_>) -> Result<Value<'static>, Error> {
        match (Word::new(args.at(1)).as_str(), args.len()) {
            ("whoami", 2) => Ok(Value::bulk(self.client.identity.as_deref().unwrap_or_default())),
            ("whoami", _) => Err(Error::arity("acl|whoami")),
            _ => {
                let unknown = Error::subcommand(args.at(1)).0;
                Err(format!("{unknown}; roles and tokens are managed with `generation access`").into())
            }
        }
    }

    /// An acknowledged write is on a majority already, and nothing more is ever known of it. So neither command waits.
    pub(super) fn wait(&mut self, command: Command, args: Args<'_>) -> Result<Value<'static>, Error> {
        let numbers = args
            .from(1)
            .take(args.len() - 2)
            .map(integer)
            .collect::<Result<Vec<_>, _>>()?;
        if command == Command::WaitAof && numbers[1] < 0 {
            return Err(Error::new("ERR value is out of range, must be positive"));
        }
        timeout_ms(args.at(args.len() - 1))?;
        let further = self.host.majority() - 1;
        let is_durable = self.shared.node.is_durable;
        match command {
            Command::Wait => Ok(Value::count(further)),
            _ if is_durable => Ok(Value::Array([1, further].map(Value::count).into())),
            _ if numbers[0] == 0 => Ok(Value::Array([0, 0].map(Value::Integer).into())),
            _ => Err(Error::new(
                "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.",
            )),
        }
    }
}

/// There is no latency monitor, so these are the replies of a server that has it switched off.
pub(super) fn latency(args: Args<'_>) -> Result<Value<'static>, Error> {
    match Word::new(args.at(1)).as_str() {
        "latest" | "history" => Ok(Value::Array(Vec::new())),
        "histogram" => Ok(Value::Map(Vec::new())),
        "reset" => Ok(Value::Integer(0)),
        _ => Err(Error::subcommand(args.at(1))),
    }
}

impl Client {
    /// The letters of its flags in `CLIENT LIST`.
    pub(in crate::gateway) fn flags(&self) -> String {
        let flags = [
            (self.subscriptions.any(), 'P'),
            (self.transaction.block().is_some(), 'x'),
            (self.barrier.is_blocked(), 'b'),
            (self.modes.is_tracking(), 't'),
            (self.reads_anywhere, 'r'),
            (self.preferences.is_spared, 'e'),
            (self.preferences.is_untouching, 'T'),
        ];
        let flags: String = flags
            .into_iter()
            .filter_map(|(is_set, flag)| is_set.then_some(flag))
            .collect();
        if flags.is_empty() { "N".to_owned() } else { flags }
    }

    /// Its line in `CLIENT LIST`. `buffers` are the bytes of its unparsed input and of its unsent output.
    pub(in crate::gateway) fn describe(
        &self,
        protocol: Protocol,
        idle: Duration,
        [input, output]: [usize; 2],
        shared: &Shared,
    ) -> String {
        let [name, library, version] = &self.labels;
        let [channels, patterns, shard_channels] =
            Topic::ALL.map(|topic| shared.messages.registry().count(self.id, topic));
        format!(
            "id={} addr={} name={name} age={} idle={} flags={} capa={} db={} sub={channels} psub={patterns} ssub={shard_channels} multi={} \
             watch={} qbuf={input} omem={output} cmd={} user={} resp={} lib-name={library} lib-ver={version}\n",
            self.number,
            self.remote,
            shared.now.saturating_duration_since(self.since).as_secs(),
            idle.as_secs(),
            self.flags(),
            self.preferences.capabilities(),
            self.database,
            self.transaction.block().map_or(-1, |block| block.len().cast_signed()),
            self.transaction.watches().len(),
            self.last_command.map_or("NULL", |command| command.spec().name),
            self.identity.as_deref().unwrap_or_default(),
            protocol as u8,
        )
    }
}
