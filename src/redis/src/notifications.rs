//! Keyspace notifications: which are switched on, and the channels that they go to.

use std::fmt;
use std::str::FromStr;

use generation_proto::keyspace::DATABASES;
use generation_proto::watch::NoticeKind;

/// Redis's flags. `A` stands for the first ten.
const FLAGS: &str = "g$lshzxetdKEmn";
const ALL_CLASSES: u16 = (1 << 10) - 1;

/// A value of `notify-keyspace-events`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyspaceEvents(u16);

impl KeyspaceEvents {
    pub(crate) fn is_on(self) -> bool {
        (self.has('K') || self.has('E')) && self.0 & ALL_CLASSES != 0
    }

    /// The channels and the payloads that announce a change.
    pub(crate) fn messages(self, database: u8, kind: NoticeKind, key: &[u8]) -> Vec<(Vec<u8>, &[u8])> {
        let (class, event) = match kind {
            NoticeKind::Put => ('$', "set"),
            NoticeKind::Delete => ('g', "del"),
            NoticeKind::Expire => ('x', "expired"),
            NoticeKind::Evict => ('e', "evicted"),
            NoticeKind::Mark | NoticeKind::Compacted | NoticeKind::Gone => return Vec::new(),
        };
        let ([of_key, of_event], event) = (heads(database), event.as_bytes());
        let forms = [('K', of_key, key, event), ('E', of_event, event, key)].into_iter();
        forms
            .filter(|(form, ..)| self.has(*form) && self.has(class))
            .map(|(_, head, rest, payload)| ([head.as_bytes(), rest].concat(), payload))
            .collect()
    }

    fn has(self, flag: char) -> bool {
        FLAGS.find(flag).is_some_and(|bit| self.0 >> bit & 1 == 1)
    }
}

impl FromStr for KeyspaceEvents {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let add = |bits, flag| match FLAGS.find(flag) {
            Some(bit) => Ok(bits | 1 << bit),
            None if flag == 'A' => Ok(bits | ALL_CLASSES),
            None => Err(format!("{flag:?} is not one of the flags A{FLAGS}")),
        };
        text.chars().try_fold(0, add).map(Self)
    }
}

impl fmt::Display for KeyspaceEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_all = self.0 & ALL_CLASSES == ALL_CLASSES;
        let flags = FLAGS.chars().skip(if is_all { 10 } else { 0 });
        let flags: String = flags.filter(|flag| self.has(*flag)).collect();
        write!(f, "{}{flags}", if is_all { "A" } else { "" })
    }
}

/// The databases whose notifications can go to channels that begin with `start`, each with what the keys that they tell of begin with.
pub(crate) fn sources(start: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let databases = (0..DATABASES).take_while(|_| start.starts_with(b"__key"));
    databases.filter_map(move |database| {
        let heads = heads(database);
        let overlaps = |head: &String| head.as_bytes().starts_with(start) || start.starts_with(head.as_bytes());
        let keys = start.strip_prefix(heads[0].as_bytes()).unwrap_or_default();
        heads.iter().any(overlaps).then_some((database, keys))
    })
}

fn heads(database: u8) -> [String; 2] {
    ["space", "event"].map(|form| format!("__key{form}@{database}__:"))
}
