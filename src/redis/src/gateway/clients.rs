//! Which connections `CLIENT LIST`, `KILL` and `UNBLOCK` are about. Each core is sent the command, and applies it to its own.
//!
//! ```text
//! request  u64 id of the asking client; as strings: the only identity that it may see, or nothing, and the arguments after CLIENT
//! answer   the lines of the list, or one byte for each connection that is closed or unblocked
//! ```

use bytes::Buf as _;

use super::outbox::CLIENTS;
use crate::command::{Word, integer};
use crate::parser::Args;
use crate::procedure::program::{put_string, take_string};
use crate::value::{Error, shown};

/// Arguments of each command.
const MAX_ARGUMENTS: usize = 1_024;

/// What a filter looks at.
pub(super) struct Facts<'a> {
    pub(super) number: u64,
    pub(super) address: String,
    pub(super) identity: &'a str,
    pub(super) is_subscriber: bool,
    pub(super) age_s: u64,
}

#[derive(Debug)]
enum Condition<'a> {
    Ids(Vec<i64>),
    Address(&'a [u8]),
    Identity(&'a [u8]),
    /// `None`: a type of which there are no connections.
    Subscriber(Option<bool>),
    OlderThan(i64),
}

/// How `CLIENT UNBLOCK` ends a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Interruption {
    Timeout,
    Error,
}

/// What is done with the connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    List,
    Kill,
    Unblock(Interruption),
}

/// See the module.
#[derive(Debug)]
pub(super) struct Filter<'a> {
    pub(super) asker: u64,
    pub(super) action: Action,
    skips_asker: bool,
    conditions: Vec<Condition<'a>>,
}

impl<'a> Filter<'a> {
    /// The request for a valid command.
    pub(super) fn request(asker: u64, only: Option<&str>, args: Args<'_>) -> Result<Vec<u8>, Error> {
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

    pub(super) fn decode(mut rest: &'a [u8]) -> Result<Self, Error> {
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
            [name, _, _, ..] if !kills && Word::new(name).as_str() == "id" => {
                let ids = options[1..].iter().map(|id| integer(id)).collect::<Result<_, _>>()?;
                filter.conditions.push(Condition::Ids(ids));
            }
            _ => options.chunks(2).try_for_each(|option| filter.add(option))?,
        }
        Ok(filter)
    }

    pub(super) fn matches(&self, facts: &Facts<'_>) -> bool {
        let holds = |condition: &Condition<'_>| match condition {
            Condition::Ids(ids) => ids.contains(&facts.number.cast_signed()),
            Condition::Address(address) => *address == facts.address.as_bytes(),
            Condition::Identity(identity) => *identity == facts.identity.as_bytes(),
            Condition::Subscriber(is_subscriber) => *is_subscriber == Some(facts.is_subscriber),
            Condition::OlderThan(age_s) => facts.age_s.cast_signed() >= *age_s,
        };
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

    fn add(&mut self, option: &[&'a [u8]]) -> Result<(), Error> {
        let [name, value] = *option else {
            return Err(Error::SYNTAX);
        };
        let condition = match (Word::new(name).as_str(), Word::new(value).as_str()) {
            ("id", _) => Condition::Ids(vec![integer(value)?]),
            ("addr", _) => Condition::Address(value),
            ("laddr", _) => {
                return Err(Error::new(
                    "ERR LADDR is not supported: use ID, ADDR, USER, TYPE or MAXAGE",
                ));
            }
            ("user", _) => Condition::Identity(value),
            ("maxage", _) => Condition::OlderThan(integer(value)?),
            ("type", kind @ ("normal" | "pubsub")) => Condition::Subscriber(Some(kind == "pubsub")),
            ("type", "master" | "primary" | "replica" | "slave") => Condition::Subscriber(None),
            ("type", _) => return Err(format!("ERR Unknown client type '{}'", shown(value)).into()),
            ("skipme", answer @ ("yes" | "no")) => {
                self.skips_asker = answer == "yes";
                return Ok(());
            }
            _ => return Err(Error::SYNTAX),
        };
        self.conditions.push(condition);
        Ok(())
    }
}
