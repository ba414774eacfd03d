//! `CLIENT TRACKING` with its companions, and which keys a tracking connection's commands read and write.

use std::rc::Rc;

use generation_proto::keyspace::databases_in;

use super::{Dispatcher, Progress};
use crate::command::{Command, Kind, Word, integer, selected};
use crate::gateway::coverage::Coverage;
use crate::gateway::host::{Feed, FeedOrigin, refusal};
use crate::gateway::messages::outbox::Question;
use crate::gateway::messages::tracking::{Mode, Options, Tracker};
use crate::parser::Args;
use crate::topology::Port;
use crate::value::{Error, Value, shown};

/// The prefixes of one connection, and the bytes of each.
const MAX_PREFIXES: usize = 256;
const MAX_PREFIX_BYTES: usize = 1_024;

impl Dispatcher<'_> {
    /// `CLIENT TRACKING`, when all earlier commands are answered.
    pub(super) fn switch_tracking(&mut self, args: Args<'_>) -> Result<Progress, Error> {
        let switch = Word::new(args.get(2).ok_or_else(|| Error::arity("client|tracking"))?);
        let current = self
            .shared
            .messages
            .tracking()
            .get(self.client.id)
            .map(Tracker::options);
        let mut options = match switch.as_str() {
            "on" => options(args, current)?,
            "off" => {
                self.stop_tracking();
                return Ok(self.reply(&Value::OK));
            }
            _ => return Err(Error::SYNTAX),
        };
        if self.client.modes.port() == Port::Sentinel {
            // A Sentinel has no keys, so nothing is ever invalidated.
            (options.prefixes, options.redirect) = (Vec::new(), None);
        } else if options.mode == Mode::Broadcast {
            let Some(databases) = self.follow_prefixes(&options.prefixes)? else {
                self.client.is_throttled = true;
                return Ok(Progress::Postponed);
            };
            options.databases = databases;
        } else {
            // It is then ready for the first read.
            let origin = FeedOrigin::for_port(self.client.is_cluster());
            Coverage::of(self.client.database, origin, self.shared, self.host);
        }
        let identity = self.client.identity.clone().unwrap_or_default();
        if let Some(target) = options.redirect {
            let (scope, request) = self.shared.messages.redirect_request(target, &identity);
            return Ok(self.ask(scope, request, Question::Redirect(options)));
        }
        self.shared
            .messages
            .tracking_mut()
            .start(self.client.id, identity, options);
        self.client.modes.set_tracking(true);
        Ok(self.reply(&Value::OK))
    }

    pub(super) fn stop_tracking(&mut self) {
        self.shared.messages.tracking_mut().stop(self.client.id);
        self.client.modes.set_tracking(false);
    }

    /// Whether the connection may go on tracking after it has authenticated again.
    pub(super) fn may_keep_tracking(&mut self) -> bool {
        let tracker = self.shared.messages.tracking().get(self.client.id);
        let Some(tracker) = tracker.filter(|_| self.client.modes.port() != Port::Sentinel) else {
            return true;
        };
        let Options {
            prefixes, databases, ..
        } = tracker.options();
        let is_watched = |prefix: &Rc<[u8]>| self.host.watch(self.client.id, *databases, prefix) == *databases;
        self.client.identity.as_deref() == Some(tracker.identity()) && prefixes.iter().all(is_watched)
    }

    /// `CLIENT CACHING`.
    pub(super) fn choose_caching(&mut self, answer: &[u8]) -> Result<Value<'static>, Error> {
        let mode = self
            .shared
            .messages
            .tracking()
            .get(self.client.id)
            .map(|tracker| tracker.options().mode);
        match (mode, Word::new(answer).as_str()) {
            (None, _) => Err(Error::new(
                "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
            )),
            (Some(Mode::OptIn), "yes") | (Some(Mode::OptOut), "no") => {
                self.client.modes.has_chosen = true;
                Ok(Value::OK)
            }
            (_, "yes") => Err(Error::new(
                "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
            )),
            (_, "no") => Err(Error::new(
                "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
            )),
            _ => Err(Error::SYNTAX),
        }
    }

    /// `CLIENT GETREDIR`.
    pub(super) fn redirect_target(&self) -> Value<'static> {
        let tracker = self.shared.messages.tracking().get(self.client.id);
        tracker.map_or(Value::Integer(-1), |tracker| {
            Value::count(tracker.options().redirect.unwrap_or(0))
        })
    }

    /// `CLIENT TRACKINGINFO`.
    pub(super) fn describe_tracking(&self) -> Value<'static> {
        let tracker = self.shared.messages.tracking().get(self.client.id);
        let options = tracker.map(Tracker::options);
        let has_chosen = self.client.modes.has_chosen;
        let is = |mode| options.is_some_and(|options| options.mode == mode);
        let flags = [
            (true, if tracker.is_some() { "on" } else { "off" }),
            (is(Mode::Broadcast), "bcast"),
            (is(Mode::OptIn), "optin"),
            (is(Mode::OptIn) && has_chosen, "caching-yes"),
            (is(Mode::OptOut), "optout"),
            (is(Mode::OptOut) && has_chosen, "caching-no"),
            (options.is_some_and(|options| options.skips_own_writes), "noloop"),
            (tracker.is_some_and(|tracker| tracker.is_broken), "broken_redirect"),
        ];
        let flags = flags
            .into_iter()
            .filter(|(is_set, _)| *is_set)
            .map(|(_, flag)| Value::bulk(flag));
        let prefixes = options.into_iter().flat_map(|options| &options.prefixes);
        let prefixes = prefixes.map(|prefix| Value::bulk(&prefix[..])).collect();
        Value::map([
            ("flags", Value::Set(flags.collect())),
            ("redirect", self.redirect_target()),
            ("prefixes", Value::Array(prefixes)),
        ])
    }

    /// Tracks what a command, or the block that it executes, is about to read. Returns `false` if it has to wait for the changes of a shard
    /// to be followed.
    pub(super) fn track(&mut self, command: Command, args: Args<'_>) -> bool {
        let Some((block, watches)) = self.client.transaction.take() else {
            return self.track_keys(command, args, self.client.database);
        };
        let mut database = self.client.database;
        let mut is_ready = true;
        for stored in block.commands().iter().filter(|_| command == Command::Exec) {
            if stored.command == Command::Select {
                database = selected(stored.args.args()).unwrap_or(database);
            }
            is_ready &= self.track_keys(stored.command, stored.args.args(), database);
        }
        self.client.transaction.restore(block, watches);
        is_ready
    }

    fn track_keys(&mut self, command: Command, args: Args<'_>, database: u8) -> bool {
        let id = self.client.id;
        let shared = &mut *self.shared;
        let kind = command.spec().kind;
        let Some(&Options { mode, databases, .. }) = shared.messages.tracking().get(id).map(Tracker::options) else {
            return true;
        };
        let is_cached = match mode {
            Mode::Reads | Mode::Broadcast => true,
            Mode::OptIn => self.client.modes.has_chosen,
            Mode::OptOut => !self.client.modes.has_chosen,
        };
        let origin = FeedOrigin::for_port(self.client.is_cluster());
        if kind == Kind::Script && is_cached && mode != Mode::Broadcast {
            // It may read keys that it does not declare.
            if shared
                .shards_of(database)
                .any(|shard| self.host.feed(database, shard, origin) == Feed::Starting)
            {
                return false;
            }
            shared.messages.tracking_mut().track_script(id);
        }
        for key in command.keys(args).filter(|key| !key.is_empty()) {
            if kind == Kind::Write {
                shared.messages.tracking_mut().overwrite(id, database, key);
            }
            if !is_cached || !matches!(kind, Kind::Read | Kind::Script) {
                continue;
            }
            if !self.host.may_read(id, database, key) {
                // The read is retried, and may succeed later. Its value must then not stay in the client's cache.
                if self.host.awaits_policy(id) {
                    shared.messages.tracking_mut().refuse(id, database, key);
                }
                continue;
            }
            let shard = shared
                .scheduler
                .shard_of(shared.context.routing.placement.slot_of(database, key));
            match (self.host.feed(database, shard, origin), mode) {
                (Feed::Starting, _) if !self.host.has_outage(shard) => return false,
                (Feed::Ready, Mode::Broadcast) if databases >> database & 1 == 1 => {}
                (Feed::Starting | Feed::Unavailable, _) | (_, Mode::Broadcast) => {
                    shared.messages.tracking_mut().refuse(id, database, key);
                }
                (Feed::Ready, _) => shared.messages.tracking_mut().track(id, (database, shard), key),
            }
        }
        true
    }

    /// The databases in which prefixes can be followed, which include the selected one. `None` while that is not known.
    fn follow_prefixes(&mut self, prefixes: &[Rc<[u8]>]) -> Result<Option<u16>, Error> {
        let id = self.client.id;
        let selected = self.client.database;
        let mut databases = u16::MAX;
        for prefix in prefixes {
            databases &= self.host.may_watch(id, prefix);
            if databases >> selected & 1 == 0 {
                let action = format!("watch the keys that begin with '{}'", shown(prefix));
                return Err(refusal(&self.host.refuse(id, "ClientTracking", &action)));
            }
        }
        let mut is_known = !self.client.is_cluster() || self.shared.discovery.is_known();
        let origin = FeedOrigin::for_port(self.client.is_cluster());
        for database in databases_in(databases) {
            match Coverage::of(database, origin, self.shared, self.host).for_port(self.client.is_cluster()) {
                Feed::Ready => {}
                Feed::Starting => is_known = false,
                Feed::Unavailable if database == selected => {
                    return Err(Coverage::refusal("invalidations by prefix", database));
                }
                Feed::Unavailable => databases &= !(1 << database),
            }
        }
        for prefix in prefixes.iter().filter(|_| is_known) {
            self.host.watch(id, databases, prefix);
        }
        Ok(is_known.then_some(databases))
    }
}

/// The options of `CLIENT TRACKING ON`, for a connection that may have some already.
fn options(args: Args<'_>, current: Option<&Options>) -> Result<Options, Error> {
    let mut options = Options::default();
    let mut rest = args.from(3);
    let mut modes = Vec::new();
    let mut added = Vec::new();
    while let Some(option) = rest.next() {
        match Word::new(option).as_str() {
            "redirect" if options.redirect.is_some() => {
                return Err(Error::new("ERR A client can only redirect to a single other client"));
            }
            "redirect" => options.redirect = Some(integer(rest.next().ok_or(Error::SYNTAX)?)?.cast_unsigned()),
            "prefix" => added.push(rest.next().ok_or(Error::SYNTAX)?),
            "noloop" => options.skips_own_writes = true,
            "bcast" => modes.push(Mode::Broadcast),
            "optin" => modes.push(Mode::OptIn),
            "optout" => modes.push(Mode::OptOut),
            _ => return Err(Error::SYNTAX),
        }
    }
    options.mode = modes.first().copied().unwrap_or_default();
    let is_broadcast = modes.contains(&Mode::Broadcast);
    let is_mixed = modes.iter().any(|mode| *mode != options.mode);
    let before = current.map_or(options.mode, |current| current.mode);
    let refusal = match (before, options.mode) {
        _ if !is_broadcast && !added.is_empty() => Some("ERR PREFIX option requires BCAST mode to be enabled"),
        _ if current.is_some() && (before == Mode::Broadcast) != is_broadcast => Some(
            "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode.",
        ),
        _ if is_mixed && is_broadcast => Some("ERR OPTIN and OPTOUT are not compatible with BCAST"),
        _ if is_mixed => Some("ERR You can't specify both OPTIN mode and OPTOUT mode"),
        (Mode::OptIn, Mode::OptOut) | (Mode::OptOut, Mode::OptIn) => Some(
            "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it with a different mode.",
        ),
        _ => None,
    };
    if let Some(refusal) = refusal {
        return Err(Error::new(refusal));
    }
    options.prefixes = current.map_or_else(Vec::new, |current| current.prefixes.clone());
    if is_broadcast && added.is_empty() && options.prefixes.is_empty() {
        added.push(b"");
    }
    for prefix in added {
        if options.prefixes.len() == MAX_PREFIXES || prefix.len() > MAX_PREFIX_BYTES {
            return Err(
                format!("ERR a connection may track {MAX_PREFIXES} prefixes of {MAX_PREFIX_BYTES} bytes each").into(),
            );
        }
        let mut others = options.prefixes.iter();
        match others.find(|other| other.starts_with(prefix) || prefix.starts_with(other)) {
            Some(other) if **other == *prefix => {}
            Some(other) => {
                let prefix = shown(prefix);
                let other = shown(other);
                return Err(format!(
                    "ERR Prefix '{prefix}' overlaps with an existing prefix '{other}'. Prefixes for a single client must not overlap."
                )
                .into());
            }
            None => options.prefixes.push(prefix.into()),
        }
    }
    Ok(options)
}
