//! Subscribing, publishing and `PUBSUB`.
//!
//! A channel is authorized like a key of the publisher's database. So a subscription gets the messages of those databases in which its
//! client may watch every channel that it can match.

use generation_commands::procedure::program::put_string;
use generation_proto::glob::Glob;
use generation_proto::keyspace::databases_in;

use super::{CUT_OFF, Dispatcher, Progress};
use crate::command::{Command, Word};
use crate::gateway::coverage::Coverage;
use crate::gateway::discovery::events::Masters;
use crate::gateway::host::{Feed, FeedOrigin, refusal};
use crate::gateway::messages::outbox::{LOOK_UP, MATCH_WITHIN, Publication, Question, Scope, Waiting};
use crate::gateway::messages::registry::{Reach, Topic};
use crate::gateway::messages::tracking;
use crate::message::{Message, check_channel, is_sentinel_channel, is_sentinel_pattern};
use crate::notifications;
use crate::parser::Args;
use crate::topology::Port;
use crate::value::{Error, Protocol, Value, shown};

/// Channels of one `PUBSUB NUMSUB`.
const MAX_LOOKED_UP: usize = 4_096;

/// Subscriptions of each kind that a client of the Sentinel's port may have.
const MAX_OF_SENTINEL: usize = 64;

impl Dispatcher<'_> {
    pub(super) fn publish(&mut self, command: Command, args: Args<'_>) -> Result<Progress, Error> {
        let id = self.client.id;
        let database = self.client.database;
        let message = Message::new(command, args, database, &self.shared.context)?;
        if self.host.is_cut_off() {
            return Err(CUT_OFF);
        }
        let len = message.channel.len() + message.payload.len();
        let admitted = self.host.admit_message(id, (database, message.channel), len);
        if !admitted.map_err(|reason| refusal(&reason))? {
            self.client.is_throttled = true;
            return Ok(Progress::Postponed);
        }
        let mut messages = Vec::with_capacity(len + 16);
        message.encode(&mut messages);
        let seq = self.pipeline.reserve(len);
        self.client.publications.add(Publication {
            connection: id,
            seq,
            messages,
            count: 1,
            reply: None,
        });
        Ok(Progress::Taken)
    }

    /// A command that [subscribes](Command::subscribes), when all earlier ones are answered.
    pub(super) fn change_subscriptions(&mut self, command: Command, args: Args<'_>) -> Result<Progress, Error> {
        let topic = match command {
            Command::Psubscribe | Command::Punsubscribe => Topic::Pattern,
            Command::Ssubscribe | Command::Sunsubscribe => Topic::ShardChannel,
            _ => Topic::Channel,
        };
        let progress = match command {
            Command::Subscribe | Command::Psubscribe | Command::Ssubscribe => self.subscribe(command, topic, args),
            _ => Ok(self.unsubscribe(command, topic, args)),
        };
        self.note_subscriptions();
        progress
    }

    /// Ends all subscriptions, without confirmations.
    pub(super) fn forget_subscriptions(&mut self) {
        self.shared.messages.registry_mut().forget(self.client.id);
        self.note_subscriptions();
    }

    /// Answers a command that may have changed the identity. A subscriber that has lost a permission by it is closed.
    pub(super) fn reply_as_new_identity(&mut self, value: &Value<'_>) -> Progress {
        self.reply(value);
        if !self.may_keep_tracking() {
            return Progress::Quit;
        }
        let Some(own) = self.shared.messages.registry().subscribers().get(&self.client.id) else {
            return Progress::Taken;
        };
        let of_topic = |topic| {
            let names = own.names(topic).iter();
            names.map(move |(name, reach)| (topic, name.clone(), *reach))
        };
        let held: Vec<_> = Topic::ALL.into_iter().flat_map(of_topic).collect();
        let is_allowed = held.into_iter().all(|(topic, name, before)| {
            let reach = self.reach(topic, &name);
            reach.is_ok_and(|reach| {
                let reach = Reach {
                    partial: reach.partial | reach.messages,
                    ..reach
                };
                reach.union(before) == reach
            })
        });
        self.note_subscriptions();
        if is_allowed { Progress::Taken } else { Progress::Quit }
    }

    /// The reply of a subscriber's command, where it differs: in RESP2 a message cannot be told from other replies.
    #[cold]
    pub(super) fn while_subscribed(&self, command: Command, args: Args<'_>) -> Option<Value<'static>> {
        Some(match command {
            _ if self.pipeline.protocol == Protocol::Resp3 || command.subscribes() => return None,
            Command::Quit | Command::Reset => return None,
            Command::Ping => Value::Array(vec![Value::bulk("pong"), Value::bulk(args.get(1).unwrap_or_default())]),
            _ => Error::from(format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                command.spec().name
            ))
            .into(),
        })
    }

    pub(super) fn pubsub(&mut self, args: Args<'_>) -> Result<Progress, Error> {
        let name = Word::new(args.at(1));
        let topic = match name.as_str() {
            "numpat" => Topic::Pattern,
            "shardchannels" | "shardnumsub" => Topic::ShardChannel,
            _ => Topic::Channel,
        };
        let matching = |pattern: &[u8]| Glob::new(pattern).map(|_| self.match_request(topic, pattern));
        let (request, question) = match (name.as_str(), args.len() - 2) {
            ("channels" | "shardchannels", ..=1) => (matching(args.get(2).unwrap_or(b"*"))?, Question::Channels),
            ("numpat", 0) => (matching(b"*")?, Question::CountPatterns),
            ("numsub" | "shardnumsub", ..=MAX_LOOKED_UP) => {
                let mut names = args.from(2).map(check_channel).collect::<Result<Vec<_>, _>>()?;
                names.sort_unstable();
                names.dedup();
                let mut request = vec![LOOK_UP, topic as u8];
                for name in names {
                    put_string(&mut request, name);
                }
                (
                    request,
                    Question::CountSubscribers(args.from(2).map(<[u8]>::to_vec).collect()),
                )
            }
            (name @ ("channels" | "shardchannels" | "numpat" | "numsub" | "shardnumsub"), _) => {
                return Err(Error::arity(&format!("pubsub|{name}")));
            }
            _ => return Err(Error::subcommand(args.at(1))),
        };
        // Redis Cluster clients add up the replies of all masters.
        let scope = if self.client.is_cluster() {
            Scope::NodeSubscribers
        } else {
            Scope::Subscribers
        };
        Ok(self.ask(scope, request, question))
    }

    /// The request for the names that match a pattern, among those that the client may see.
    fn match_request(&self, topic: Topic, pattern: &[u8]) -> Vec<u8> {
        let mut request = vec![MATCH_WITHIN, topic as u8];
        put_string(&mut request, pattern);
        for (databases, prefix) in self.host.watchable(self.client.id) {
            request.extend(databases.to_le_bytes());
            put_string(&mut request, &prefix);
        }
        request
    }

    /// Asks other cores, as a barrier.
    pub(super) fn ask(&mut self, scope: Scope, request: Vec<u8>, question: Question) -> Progress {
        let waiting = Waiting::Entry(self.client.id, self.pipeline.reserve(request.len()), question);
        self.shared.messages.outbox_mut().ask(scope, request, waiting);
        (self.client.awaits_idle, self.client.has_asked) = (true, true);
        Progress::Taken
    }

    fn subscribe(&mut self, command: Command, topic: Topic, args: Args<'_>) -> Result<Progress, Error> {
        let id = self.client.id;
        let identity = self.client.identity.clone().unwrap_or_default();
        self.shared
            .messages
            .registry()
            .check_room(id, &identity, topic, args.len() - 1)?;
        if self.client.modes.port() == Port::Sentinel
            && self.shared.messages.registry().count(id, topic) + args.len() - 1 > MAX_OF_SENTINEL
        {
            return Err(format!(
                "ERR a client of the Sentinel's port may have {MAX_OF_SENTINEL} channels, and as many patterns"
            )
            .into());
        }
        let reaches = args.from(1).map(|name| self.reach(topic, name));
        let reaches = reaches.collect::<Result<Vec<_>, _>>()?;
        let wants_events = args.from(1).any(|name| hears_sentinel(topic, name));
        let all = reaches.iter().copied().fold(Reach::default(), Reach::union);
        if self.awaits_feeds(all)? || (wants_events && self.awaits_topology()) {
            return Ok(Progress::Postponed);
        }
        if wants_events {
            self.client
                .subscriptions
                .follow_masters(|| Masters::new(self.shared.views(), self.shared.now));
        }
        for (name, reach) in args.from(1).zip(reaches) {
            self.shared
                .messages
                .registry_mut()
                .add((id, &identity), topic, name, reach);
            self.confirm(command, topic, Value::bulk(name));
        }
        Ok(Progress::Taken)
    }

    fn unsubscribe(&mut self, command: Command, topic: Topic, args: Args<'_>) -> Progress {
        let names = match args.len() {
            1 => self.shared.messages.registry().names(self.client.id, topic),
            _ => args.from(1).map(Into::into).collect(),
        };
        if names.is_empty() {
            self.confirm(command, topic, Value::Nil);
        }
        for name in names {
            self.shared.messages.registry_mut().remove(self.client.id, topic, &name);
            self.confirm(command, topic, Value::bulk(&name[..]));
        }
        Progress::Taken
    }

    /// What the client may receive by a subscription. It is an error if that is nothing, unless the subscription needs no permission.
    fn reach(&mut self, topic: Topic, name: &[u8]) -> Result<Reach, Error> {
        let id = self.client.id;
        let mut reach = Reach::default();
        check_channel(name)?;
        if self.is_for_server_events(topic, name) {
            return Ok(reach);
        }
        let start = match topic {
            Topic::Pattern => Glob::new(name)?.prefix(),
            Topic::Channel | Topic::ShardChannel => name.to_vec(),
        };
        reach.messages = self.host.watch(id, u16::MAX, &start);
        let may_be_notified = match topic {
            Topic::Pattern => true,
            Topic::Channel => notifications::is_for_notifications(name),
            Topic::ShardChannel => false,
        };
        for (database, keys) in notifications::sources(&start).filter(|_| may_be_notified) {
            reach.notifications |= self.host.watch(id, 1 << database, keys);
            reach.is_per_master = self.client.is_cluster();
        }
        if notifications::is_for_notifications(&start) {
            reach.required = reach.notifications;
        }
        if hears_sentinel(topic, name) && !self.host.awaits_policy(id) {
            // It cannot be refused, so it gets the channels that it may.
            for (databases, prefix) in self
                .host
                .watchable(id)
                .iter()
                .filter(|(_, prefix)| prefix.starts_with(&start))
            {
                reach.partial |= self.host.watch(id, databases & !reach.messages, prefix);
            }
            reach.notifications |= if name == b"*" { reach.partial } else { 0 };
        } else if reach.databases() == 0 {
            let what = if topic == Topic::Pattern {
                "every channel that matches"
            } else {
                "the channel"
            };
            let reason = self
                .host
                .refuse(id, "Subscribe", &format!("watch {what} '{}'", shown(name)));
            return Err(refusal(&reason));
        }
        Ok(reach)
    }

    /// Whether a subscription is only for what the node itself sends: a Sentinel's events, or invalidations.
    fn is_for_server_events(&self, topic: Topic, name: &[u8]) -> bool {
        let is_sentinel_client = self.client.is_at_sentinel() || self.client.subscriptions.has_asked_sentinel();
        self.client.modes.port() == Port::Sentinel
            || (topic == Topic::Channel && name == tracking::CHANNEL)
            || (hears_sentinel(topic, name) && name != b"*" && (is_sentinel_client || !name.contains(&b'*')))
    }

    /// Whether a subscription has to wait until the changes of the databases that it reaches are followed.
    fn awaits_feeds(&mut self, reach: Reach) -> Result<bool, Error> {
        let databases = reach.notifications;
        let is_cluster = self.client.is_cluster();
        let mut is_waiting = false;
        if databases != 0 && is_cluster && self.awaits_topology() {
            return Ok(true);
        }
        for database in databases_in(databases).filter(|_| self.shared.messages.events().current.is_on()) {
            match Coverage::of(database, FeedOrigin::for_port(is_cluster), self.shared, self.host).for_port(is_cluster)
            {
                Feed::Ready => {}
                Feed::Starting => is_waiting = true,
                Feed::Unavailable if reach.required >> database & 1 == 0 => {}
                Feed::Unavailable => return Err(Coverage::refusal("keyspace notifications", database)),
            }
        }
        self.client.is_throttled = is_waiting;
        Ok(is_waiting)
    }

    fn confirm(&mut self, command: Command, topic: Topic, name: Value<'static>) {
        let count = |topic| self.shared.messages.registry().count(self.client.id, topic);
        let count = match topic {
            Topic::ShardChannel => count(topic),
            Topic::Channel | Topic::Pattern => count(Topic::Channel) + count(Topic::Pattern),
        };
        self.pipeline.push_message(&Value::Push(vec![
            Value::bulk(command.spec().name),
            name,
            Value::count(count),
        ]));
    }

    fn note_subscriptions(&mut self) {
        let id = self.client.id;
        let registry = self.shared.messages.registry_mut();
        if registry
            .subscribers()
            .get(&id)
            .is_some_and(|own| own.reach.partial != 0)
        {
            registry.set_prefixes(id, self.host.watchable(id));
        }
        let own = self.shared.messages.registry().subscribers().get(&self.client.id);
        self.client.subscriptions.resize(own.map_or(0, |own| own.bytes));
        self.shared.messages.show_subscribers();
    }
}

/// Whether a subscription gets a Sentinel's events, which need no permission.
fn hears_sentinel(topic: Topic, name: &[u8]) -> bool {
    match topic {
        Topic::Channel => is_sentinel_channel(name),
        Topic::Pattern => name == b"*" || is_sentinel_pattern(name),
        Topic::ShardChannel => false,
    }
}
