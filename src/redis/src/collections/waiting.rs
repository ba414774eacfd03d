//! What a blocked client waits for. Its node sends a *condition* for each key to the shard's leader, which evaluates it when the key changes.
//!
//! ```text
//! condition  'l': the key is a list           'g' and a group: the stream has an entry for the group, or lacks the group
//!            'z': the key is a sorted set     'r' and an id as text: the stream has a later entry
//! ```

use std::time::Duration;

use generation_proto::collection::Kind;
use generation_proto::collection::stream::Id;

use super::stream::Head;
use super::stream::group::GroupOf;
use super::stream::read::Reading;
use super::{Call, Held, Keyspace, Setting, timeout};
use crate::parser::Args;

const LIST: u8 = b'l';
const SORTED_SET: u8 = b'z';
const GROUP: u8 = b'g';
const READER: u8 = b'r';

/// How a command blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Blocking {
    /// On any of its keys, which are of this kind. The timeout is the last argument.
    Pop(Kind),
    /// Likewise, with the timeout and the number of keys first.
    PopMany(Kind),
    /// On its first key.
    Move,
    Streams,
}

impl Blocking {
    /// For how long a command waits, without end if the inner is `None`. `None`: it does not wait, or its arguments are wrong.
    #[expect(clippy::option_option, reason = "waiting may have no end")]
    pub(crate) fn timeout(self, args: Args<'_>) -> Option<Option<Duration>> {
        match self {
            Self::Pop(_) | Self::Move => timeout(args.at(args.len() - 1)).ok(),
            Self::PopMany(_) => timeout(args.at(1)).ok(),
            Self::Streams => Reading::new(args)
                .ok()?
                .block
                .map(|time| Some(time).filter(|time| !time.is_zero())),
        }
    }

    /// The condition for each of a command's keys, as far as it waits for them.
    pub(crate) fn conditions(self, args: Args<'_>) -> impl Iterator<Item = Vec<u8>> {
        let reading = (self == Self::Streams).then(|| Reading::new(args).ok()).flatten();
        (0..if self == Self::Move { 1 } else { args.len() }).map(move |key| match (self, &reading) {
            (
                _,
                Some(Reading {
                    reader: Some((group, _)),
                    ..
                }),
            ) => [&[GROUP], *group].concat(),
            (_, Some(reading)) => [&[READER], args.get(reading.keys.end + key).unwrap_or_default()].concat(),
            (Self::Pop(Kind::SortedSet) | Self::PopMany(Kind::SortedSet), _) => vec![SORTED_SET],
            _ => vec![LIST],
        })
    }
}

/// Whether all who wait on a condition are served by one element, as opposed to only the first.
pub fn is_shared(condition: &[u8]) -> bool {
    condition.first() == Some(&READER)
}

/// Whether a condition holds for the first key. One that cannot be read does, so that its client learns why.
pub fn holds(condition: &[u8], keys: &mut dyn Keyspace, setting: Setting) -> bool {
    let call = Call::bare(keys, setting);
    let has_entry_after = |id: Id| matches!(Head::of(&call, 0), Ok(Some(head)) if head.top_id(&call, 0) > id);
    match condition {
        [LIST] => matches!(call.held(0), Held::Collection(Kind::List, _)),
        [SORTED_SET] => matches!(call.held(0), Held::Collection(Kind::SortedSet, _)),
        [GROUP, name @ ..] => {
            let progress = GroupOf { key: 0, name }.progress(&call).ok().flatten();
            progress.is_none_or(|group| has_entry_after(group.last_id))
        }
        [READER, b'+'] => has_entry_after(Id(0)),
        [READER, id @ ..] => str::from_utf8(id)
            .ok()
            .and_then(|id| id.parse().ok())
            .is_none_or(has_entry_after),
        _ => true,
    }
}
