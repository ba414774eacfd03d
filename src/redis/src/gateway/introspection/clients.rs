//! Which connections `CLIENT LIST`, `KILL` and `UNBLOCK` are about. Each core is sent the command, and applies it to its own.
//!
//! ```text
//! request  u64 id of the asking client; as strings: the only identity that it may see, or nothing, and the arguments after CLIENT
//! answer   the lines of the list, or one byte for each connection that is closed or unblocked
//! ```

use std::net::SocketAddr;

use bytes::Buf as _;
use generation_commands::procedure::program::{put_string, take_string};

use crate::command::{Word, integer};
use crate::gateway::messages::outbox::CLIENTS;
use crate::parser::Args;
use crate::value::{Error, shown};

/// Arguments of each command.
const MAX_ARGUMENTS: usize = 1_024;

/// What a filter looks at.
pub(crate) struct Facts<'a> {
    pub(crate) number: u64,
    pub(crate) address: SocketAddr,
    pub(crate) identity: &'a str,
    pub(crate) is_subscriber: bool,
    pub(crate) age_s: u64,
    pub(crate) idle_s: u64,
    pub(crate) database: u8,
    /// Its name, and its library's name and version.
    pub(crate) labels: &'a [String; 3],
    /// The letters of its flags in `CLIENT LIST`.
    pub(crate) flags: String,
    /// The letters of its capabilities there.
    pub(crate) capabilities: &'static str,
}

#[derive(Debug)]
enum Condition<'a> {
    Ids(Vec<i64>),
    Address(&'a [u8]),
    Identity(&'a [u8]),
    /// `None`: a type of which there are no connections.
    Subscriber(Option<bool>),
    OlderThan(i64),
    IdleFor(i64),
    Ip(&'a [u8]),
    Database(i64),
    /// With its place in [`Facts::labels`].
    Label(usize, &'a [u8]),
    Flags(&'a [u8]),
    Capabilities(&'a [u8]),
    Not(Box<Self>),
}

impl<'a> Condition<'a> {
    /// That of an option which has one value.
    fn new(name: &str, value: &'a [u8]) -> Result<Self, Error> {
        Ok(match (name, Word::new(value).as_str()) {
            ("addr", _) => Self::Address(value),
            ("laddr", _) => return Err(Error::new("ERR LADDR is not supported: use ID, ADDR, IP, NAME or USER")),
            ("ip", _) => Self::Ip(value),
            ("user", _) => Self::Identity(value),
            ("maxage", _) => Self::OlderThan(integer(value)?),
            ("idle", _) => Self::IdleFor(integer(value)?),
            ("db", _) => Self::Database(integer(value)?),
            ("name", _) => Self::Label(0, value),
            ("lib-name", _) => Self::Label(1, value),
            ("lib-ver", _) => Self::Label(2, value),
            ("flags", _) => Self::Flags(value),
            ("capa", _) => Self::Capabilities(value),
            ("type", kind @ ("normal" | "pubsub")) => Self::Subscriber(Some(kind == "pubsub")),
            ("type", "master" | "primary" | "replica" | "slave") => Self::Subscriber(None),
            ("type", _) => return Err(format!("ERR Unknown client type '{}'", shown(value)).into()),
            _ => return Err(Error::SYNTAX),
        })
    }

    fn holds(&self, facts: &Facts<'_>) -> bool {
        let has_all = |own: &str, letters: &[u8]| letters.iter().all(|letter| own.as_bytes().contains(letter));
        match self {
            Self::Ids(ids) => ids.contains(&facts.number.cast_signed()),
            Self::Address(address) => *address == facts.address.to_string().as_bytes(),
            Self::Identity(identity) => *identity == facts.identity.as_bytes(),
            Self::Subscriber(is_subscriber) => *is_subscriber == Some(facts.is_subscriber),
            Self::OlderThan(age_s) => facts.age_s.cast_signed() >= *age_s,
            Self::IdleFor(idle_s) => facts.idle_s.cast_signed() >= *idle_s,
            Self::Ip(ip) => *ip == facts.address.ip().to_string().as_bytes(),
            Self::Database(database) => *database == i64::from(facts.database),
            Self::Label(place, label) => *label == facts.labels[*place].as_bytes(),
            Self::Flags(letters) => has_all(&facts.flags, letters),
            Self::Capabilities(letters) => has_all(facts.capabilities, letters),
            Self::Not(condition) => !condition.holds(facts),
        }
    }
}

/// How `CLIENT UNBLOCK` ends a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Interruption {
    Timeout,
    Error,
}

/// What is done with the connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    List,
    Kill,
    Unblock(Interruption),
}

/// The connections that a command names, and what it does to them.
#[derive(Debug)]
pub(crate) struct Filter<'a> {
    pub(crate) asker: u64,
    pub(crate) action: Action,
    skips_asker: bool,
    conditions: Vec<Condition<'a>>,
}

impl<'a> Filter<'a> {
    /// The request for a valid command.
    pub(crate) fn request(asker: u64, only: Option<&str>, args: Args<'_>) -> Result<Vec<u8>, Error> {
        if args.len() > MAX_ARGUMENTS {
            return Err(format!("ERR CLIENT may have {MAX_ARGUMENTS} arguments").into());
        }
        let mut request = vec![CLIENTS];
        request.extend(asker.to_le_bytes());
        put_string(&mut request, only.unwrap_or_default().as_bytes());
        args.from(1).for_each(|argument| put_string(&mut request, argument));
        Filter::decode(&request[1..])?;
        Ok(request)
    }

    pub(crate) fn decode(mut rest: &'a [u8]) -> Result<Self, Error> {
        let asker = rest.try_get_u64_le().map_err(|_| Error::SYNTAX)?;
        let words: Vec<_> = std::iter::from_fn(|| take_string(&mut rest)).collect();
        let [only, verb, ref options @ ..] = words[..] else {
            return Err(Error::SYNTAX);
        };
        let kills = Word::new(verb).as_str() == "kill";
        let mut filter = Self {
            asker,
            action: if kills { Action::Kill } else { Action::List },
            skips_asker: kills && options.len() > 1,
            conditions: Vec::from_iter((!only.is_empty()).then_some(Condition::Identity(only))),
        };
        match *options {
            _ if Word::new(verb).as_str() == "unblock" => filter.unblock(options)?,
            [] if kills => return Err(Error::arity("client|kill")),
            [address] if kills => filter.conditions.push(Condition::Address(address)),
            _ => filter.add_all(options)?,
        }
        Ok(filter)
    }

    pub(crate) fn matches(&self, facts: &Facts<'_>) -> bool {
        let holds = |condition: &Condition<'_>| condition.holds(facts);
        !(self.skips_asker && facts.number == self.asker) && self.conditions.iter().all(holds)
    }

    fn unblock(&mut self, options: &[&[u8]]) -> Result<(), Error> {
        let (id, reason) = match *options {
            [id] => (id, &b"timeout"[..]),
            [id, reason] => (id, reason),
            _ => return Err(Error::arity("client|unblock")),
        };
        self.action = Action::Unblock(match Word::new(reason).as_str() {
            "timeout" => Interruption::Timeout,
            "error" => Interruption::Error,
            _ => return Err(Error::new("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
        });
        self.conditions.push(Condition::Ids(vec![integer(id)?]));
        Ok(())
    }

    fn add_all(&mut self, mut options: &[&'a [u8]]) -> Result<(), Error> {
        while let [name, value, rest @ ..] = options {
            let name = Word::new(name);
            let negated = name.as_str().strip_prefix("not-");
            options = rest;
            let condition = match (negated.unwrap_or(name.as_str()), Word::new(value).as_str()) {
                ("skipme", answer @ ("yes" | "no")) if negated.is_none() => {
                    self.skips_asker = answer == "yes";
                    continue;
                }
                ("id", _) => {
                    let more = rest.iter().map_while(|id| integer(id).ok());
                    let ids: Vec<_> = [integer(value)?].into_iter().chain(more).collect();
                    options = &rest[ids.len() - 1..];
                    Condition::Ids(ids)
                }
                (name, _) => Condition::new(name, value)?,
            };
            self.conditions.push(match negated {
                Some(_) => Condition::Not(Box::new(condition)),
                None => condition,
            });
        }
        if options.is_empty() { Ok(()) } else { Err(Error::SYNTAX) }
    }
}
