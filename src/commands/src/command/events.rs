//! The keyspace events of writes, under Redis's names. A [row](super::table) lists those of its command.
//!
//! Not here: which keys a command has changed, and who is told.

use crate::parser::Args;
use crate::word::{Word, integer};

/// Follows the removal of a key, also with its last element.
pub(super) const DELETED: Event = generic("del").when(When::Absent);

pub(super) const NEW_CONSUMER: Event = streams("xgroup-createconsumer").if_noted();

/// Those of `LMOVE` and `BLMOVE`.
pub(super) const MOVED: &[Event] = &[
    lists("lpush")
        .named(|args| is(args, 4, "right").then_some("rpush").or(Some("lpush")))
        .at(1),
    lists("lpop")
        .named(|args| is(args, 3, "right").then_some("rpop").or(Some("lpop")))
        .at(0),
    DELETED,
];

/// That of a command which has deleted fields, because their new expiry has passed.
pub(super) const FIELDS_EXPIRED: Event = hashes("hexpired").if_noted();

/// Those of `HEXPIRE` and its like.
pub(super) const FIELDS_TIMED: &[Event] = &[hashes("hexpire").unless_noted(), FIELDS_EXPIRED, DELETED];

/// What a command has done to one of its keys.
#[derive(Debug, Clone, Copy)]
pub struct Change {
    /// The key's place among those that the command [uses](super::Command::uses).
    pub place: usize,
    /// Whether it exists afterwards.
    pub(crate) is_present: bool,
    /// Whether the command's function has [noted](crate::collections::Call::noted) its optional effect on it.
    pub(crate) is_noted: bool,
}

/// Which changes have an event.
#[derive(Debug, Clone, Copy)]
enum When {
    Always,
    Present,
    Absent,
    Noted,
    Unnoted,
}

/// One event of a row.
#[derive(Debug, Clone, Copy)]
pub(super) struct Event {
    /// Its flag in `notify-keyspace-events`.
    class: char,
    name: &'static str,
    /// Gives the name instead, if the arguments decide it. `None`: they ask for no such event.
    chosen: Option<fn(Args<'_>) -> Option<&'static str>>,
    /// The only key that has it.
    place: Option<usize>,
    when: When,
}

impl Event {
    const fn new(class: char, name: &'static str) -> Self {
        Self {
            class,
            name,
            chosen: None,
            place: None,
            when: When::Always,
        }
    }

    pub(super) const fn named(mut self, chosen: fn(Args<'_>) -> Option<&'static str>) -> Self {
        self.chosen = Some(chosen);
        self
    }

    pub(super) const fn at(mut self, place: usize) -> Self {
        self.place = Some(place);
        self
    }

    pub(super) const fn if_present(self) -> Self {
        self.when(When::Present)
    }

    pub(super) const fn if_noted(self) -> Self {
        self.when(When::Noted)
    }

    pub(super) const fn unless_noted(self) -> Self {
        self.when(When::Unnoted)
    }

    const fn when(mut self, when: When) -> Self {
        self.when = when;
        self
    }

    /// Its class and its name, if a change has it.
    pub(super) fn of(&self, args: Args<'_>, change: Change) -> Option<(char, &'static str)> {
        let is_due = match self.when {
            When::Always => true,
            When::Present => change.is_present,
            When::Absent => !change.is_present,
            When::Noted => change.is_noted,
            When::Unnoted => !change.is_noted,
        };
        if !is_due || self.place.is_some_and(|place| place != change.place) {
            return None;
        }
        Some((self.class, self.chosen.map_or(Some(self.name), |chosen| chosen(args))?))
    }
}

pub(super) const fn generic(name: &'static str) -> Event {
    Event::new('g', name)
}

pub(super) const fn strings(name: &'static str) -> Event {
    Event::new('$', name)
}

pub(super) const fn lists(name: &'static str) -> Event {
    Event::new('l', name)
}

pub(super) const fn sets(name: &'static str) -> Event {
    Event::new('s', name)
}

pub(super) const fn hashes(name: &'static str) -> Event {
    Event::new('h', name)
}

pub(super) const fn sorted(name: &'static str) -> Event {
    Event::new('z', name)
}

pub(super) const fn streams(name: &'static str) -> Event {
    Event::new('t', name)
}

fn is(args: Args<'_>, at: usize, word: &str) -> bool {
    args.get(at)
        .is_some_and(|own| own.eq_ignore_ascii_case(word.as_bytes()))
}

/// `expire`, if the options from an argument on have an expiry.
fn expiry_from(args: Args<'_>, mut at: usize) -> Option<&'static str> {
    loop {
        at += match Word::new(args.get(at)?).as_str() {
            "ex" | "px" | "exat" | "pxat" => return Some("expire"),
            "ifeq" => 2,
            _ => 1,
        };
    }
}

pub(super) fn expiry_of_set(args: Args<'_>) -> Option<&'static str> {
    expiry_from(args, 3)
}

pub(super) fn expiry_of_pairs(args: Args<'_>) -> Option<&'static str> {
    let pairs = usize::try_from(integer(args.at(1)).ok()?).ok()?;
    expiry_from(args, pairs.saturating_mul(2).saturating_add(2))
}

pub(super) fn expiry_of_get(args: Args<'_>) -> Option<&'static str> {
    expiry_from(args, 2).or(Some("persist"))
}

/// `hexpire`, if the options around the fields have an expiry. Each field has `step` arguments.
fn expiry_around_fields(args: Args<'_>, step: usize) -> Option<&'static str> {
    let at = (2..args.len() - 1).find(|at| is(args, *at, "fields"))?;
    let fields = usize::try_from(integer(args.at(at + 1)).ok()?).ok()?;
    let mut options = (2..at).chain(fields.saturating_mul(step).saturating_add(at + 2)..args.len());
    let is_expiry = |at| matches!(Word::new(args.at(at)).as_str(), "ex" | "px" | "exat" | "pxat");
    options.any(is_expiry).then_some("hexpire")
}

pub(super) fn expiry_of_set_fields(args: Args<'_>) -> Option<&'static str> {
    expiry_around_fields(args, 2)
}

pub(super) fn expiry_of_get_fields(args: Args<'_>) -> Option<&'static str> {
    expiry_around_fields(args, 1).or(Some("hpersist"))
}

/// For `LMPOP`, `ZMPOP` and their blocking forms, whose end is the last argument or precedes `COUNT`.
pub(super) fn end_of_pop(args: Args<'_>) -> Option<&'static str> {
    let ends = [
        ("left", "lpop"),
        ("right", "rpop"),
        ("min", "zpopmin"),
        ("max", "zpopmax"),
    ];
    let at = |back| ends.into_iter().find(|(end, _)| is(args, args.len() - back, end));
    at(1).or_else(|| at(3)).map(|(_, name)| name)
}

pub(super) fn kind_of_add(args: Args<'_>) -> Option<&'static str> {
    let mut flags =
        (2..args.len()).take_while(|at| args.at(*at).iter().all(u8::is_ascii_alphabetic) && !is(args, *at, "inf"));
    flags.any(|at| is(args, at, "incr")).then_some("zincr").or(Some("zadd"))
}

pub(super) fn verb_of_group(args: Args<'_>) -> Option<&'static str> {
    let names = [
        "xgroup-create",
        "xgroup-setid",
        "xgroup-destroy",
        "xgroup-createconsumer",
        "xgroup-delconsumer",
    ];
    names.into_iter().find(|name| is(args, 1, &name["xgroup-".len()..]))
}
