//! A pipeline whose commands are each executed exactly once, in few round trips.
//!
//! A session number covers one write to one slot. So the commands of each slot go as a block, and the blocks of all slots at the same time.
//! Any other command is a *barrier*: it is sent by itself, after all before it have been answered and before any after it is sent.
//!
//! # Invariants
//! - Commands that share a slot take effect in their order.
//! - No command fails for another's sake. A block that is refused as a whole has changed nothing, and is sent again in halves.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::{StreamExt as _, stream};
use generation_proto::command::{PIECE_BYTES, Program};
use generation_proto::reply::ReplyError;

use super::call::Options;
use super::execution::execute;
use crate::core::command::{
    Command, EXEC, FromValue as _, MULTI, Value, check_for_pipeline, only_reads, take_head, take_words,
};
use crate::core::error::{Error, InDoubt, Rejected};
use crate::front::handle::Client;
use crate::front::state::command_keys::Keys;

/// The most commands of a block, and its most bytes unless it has only one.
const BLOCK_COMMANDS: usize = 1_024;
const BLOCK_BYTES: usize = PIECE_BYTES / 2;

/// The most slots whose commands are under way at a time.
const SLOTS_AT_ONCE: usize = 512;

/// The most names that one pipeline asks the nodes about. They know fewer commands.
const MAX_NAMES: usize = 1_000;

/// A command of the pipeline.
struct Member<'c> {
    bytes: &'c [u8],
    words: Vec<&'c [u8]>,
    /// The slot of all its keys, and the first of them. `None` for a barrier.
    place: Option<(u16, Cow<'c, [u8]>)>,
}

/// The replies of some members, each with its position.
type Replies = Vec<(usize, Vec<u8>)>;

struct Pipeline<'c> {
    client: &'c Client,
    members: Vec<Member<'c>>,
    options: Options,
    /// A request has failed, so no other is begun.
    has_failed: AtomicBool,
}

/// Runs commands in RESP, and returns their replies one after the other.
pub(super) async fn run(client: &Client, mut commands: &[u8], options: Options) -> Result<Vec<u8>, Error> {
    let mut members = Vec::new();
    while !commands.is_empty() {
        let before = commands;
        let words = take_words(&mut commands)
            .filter(|words| !words.is_empty())
            .ok_or_else(|| {
                Rejected::InvalidArgument(format!(
                    "command {} of the pipeline is no array of bulk strings",
                    members.len() + 1
                ))
            })?;
        check_for_pipeline(words[0])?;
        let bytes = &before[..before.len() - commands.len()];
        let place = None;
        members.push(Member { bytes, words, place });
    }
    let mut pipeline = Pipeline {
        client,
        members,
        options,
        has_failed: AtomicBool::new(false),
    };
    if pipeline.members.len() > 1 {
        pipeline.place_members().await?;
    }
    pipeline.run().await
}

impl Pipeline<'_> {
    /// Finds the slot of each member. It asks the nodes about names that are new to the client, and about keys that names do not locate.
    async fn place_members(&mut self) -> Result<(), Error> {
        let client = self.client;
        let known = &self.client.inner.command_keys;
        let names: BTreeSet<_> = self.members.iter().map(|member| member.words[0]).collect();
        let new: Vec<_> = names.iter().filter(|name| known.get(name).is_none()).collect();
        if !new.is_empty() {
            let info = Command::new("COMMAND").arg("INFO").args(new.iter().take(MAX_NAMES));
            if let [Value::Array(infos)] = &self.ask(vec![info]).await?[..] {
                new.iter().zip(infos).for_each(|(name, info)| known.learn(name, info));
            }
        }
        let by_name: BTreeMap<_, _> = names.into_iter().map(|name| (name, known.get(name))).collect();
        let all_keys: Vec<_> = self.members.iter().map(|member| by_name[member.words[0]]).collect();
        let movable = self
            .members
            .iter()
            .zip(&all_keys)
            .filter(|(_, keys)| **keys == Some(Keys::Movable));
        let questions = movable.map(|(member, _)| Command::new("COMMAND").arg("GETKEYS").args(&member.words));
        let questions = questions.collect();
        let mut answers = self.ask(questions).await?.into_iter();
        let placement = client.inner.placement();
        let slot_of = |key: &[u8]| placement.slot_of(client.database, key);
        for (member, keys) in self.members.iter_mut().zip(all_keys) {
            member.place = match keys {
                Some(Keys::At { first, last, step }) => {
                    let from_end = |_| member.words.len().saturating_add_signed(last);
                    let end = usize::try_from(last).unwrap_or_else(from_end) + 1;
                    let keys = member.words.iter().take(end).skip(first).step_by(step);
                    place_of(keys.map(|key| Cow::Borrowed(*key)), slot_of)
                }
                Some(Keys::Movable) => {
                    let keys = answers.next().and_then(|keys| Vec::<Vec<u8>>::from_value(&keys));
                    place_of(keys.into_iter().flatten().map(Cow::Owned), slot_of)
                }
                Some(Keys::Alone) | None => None,
            };
        }
        Ok(())
    }

    /// Sends commands that change nothing.
    async fn ask(&self, questions: Vec<Command>) -> Result<Vec<Value>, Error> {
        if questions.is_empty() {
            return Ok(Vec::new());
        }
        let count = questions.len();
        let mut bytes = Vec::new();
        for question in questions {
            question.encode(&mut bytes);
        }
        let options = Options {
            flags: Program::PIPELINE,
            ..self.options
        };
        execute(self.client, bytes.into(), None, options, |replies| {
            Value::decode_each(&replies, count)
        })
        .await
    }

    async fn run(&self) -> Result<Vec<u8>, Error> {
        let mut replies = Replies::new();
        let mut failure = None::<Error>;
        while failure.is_none() && replies.len() < self.members.len() {
            let sent: Vec<_> = self
                .next_stage(replies.len())
                .into_iter()
                .map(|slot| self.run_slot(slot))
                .collect();
            let mut ended = stream::iter(sent).buffer_unordered(SLOTS_AT_ONCE);
            while let Some((more, error)) = ended.next().await {
                replies.extend(more);
                if error.is_some() && !matches!(failure, Some(Error::InDoubt(_))) {
                    failure = error;
                }
            }
        }
        let is_read = |(position, _): &(usize, _)| only_reads(self.members[*position].bytes);
        match failure {
            None => {
                replies.sort_unstable_by_key(|(position, _)| *position);
                let replies: Vec<_> = replies.into_iter().map(|(_, reply)| reply).collect();
                Ok(replies.concat())
            }
            Some(error) if replies.iter().all(is_read) => Err(error),
            Some(error) => {
                let done = replies.len();
                let all = self.members.len();
                let message =
                    format!("{done} of the pipeline's {all} commands were executed, and another failed: {error}");
                let peer = "the client".to_owned();
                Err(InDoubt::Unknown { peer, message }.into())
            }
        }
    }

    /// The positions from `start` up to the next barrier, by slot, or else that of the barrier at `start`.
    fn next_stage(&self, start: usize) -> Vec<Vec<usize>> {
        let mut slots = BTreeMap::<u16, Vec<usize>>::new();
        let places = self.members[start..].iter().map_while(|member| member.place.as_ref());
        for (position, (slot, _)) in (start..).zip(places) {
            slots.entry(*slot).or_default().push(position);
        }
        if slots.is_empty() {
            vec![vec![start]]
        } else {
            slots.into_values().collect()
        }
    }

    /// Runs members of one slot in their order, until a request fails.
    async fn run_slot(&self, positions: Vec<usize>) -> (Replies, Option<Error>) {
        let mut replies = Replies::new();
        let mut most = BLOCK_COMMANDS;
        while replies.len() < positions.len() && !self.has_failed.load(Ordering::Relaxed) {
            let rest = &positions[replies.len()..];
            let mut bytes = 0;
            let fitting = rest.iter().take(most).take_while(|position| {
                bytes += self.members[**position].bytes.len();
                bytes <= BLOCK_BYTES
            });
            let block = &rest[..fitting.count().max(1)];
            match self.send(block).await {
                Ok(Some(more)) => {
                    replies.extend(block.iter().copied().zip(more));
                    most = BLOCK_COMMANDS.min(most * 2);
                }
                Ok(None) => most = block.len() / 2,
                Err(error) => {
                    self.has_failed.store(true, Ordering::Relaxed);
                    return (replies, Some(error));
                }
            }
        }
        (replies, None)
    }

    /// Sends one member, or several as a block, and returns a reply for each. `None`: the block was refused as a whole.
    async fn send(&self, positions: &[usize]) -> Result<Option<Vec<Vec<u8>>>, Error> {
        let first = &self.members[positions[0]];
        let key = first
            .place
            .as_ref()
            .map(|(_, key)| &key[..])
            .or(first.words.get(1).copied());
        if positions.len() == 1 {
            let keep = |reply: Cow<'_, [u8]>| Ok(Some(vec![reply.into_owned()]));
            return execute(self.client, first.bytes.into(), key, self.options, keep).await;
        }
        let members = positions.iter().map(|position| self.members[*position].bytes);
        let block: Vec<_> = [MULTI].into_iter().chain(members).chain([EXEC]).collect();
        let decode = |reply: Cow<'_, [u8]>| {
            if reply.starts_with(b"-") {
                return Ok(None);
            }
            let replies = split(&reply).filter(|replies| replies.len() == positions.len());
            replies.map(Some).ok_or(ReplyError("reply of a block"))
        };
        execute(self.client, block.concat().into(), key, self.options, decode).await
    }
}

/// The slot of all `keys`, and the first of them. `None` unless they are in exactly one slot.
fn place_of<'c>(
    mut keys: impl Iterator<Item = Cow<'c, [u8]>>,
    slot_of: impl Fn(&[u8]) -> u16,
) -> Option<(u16, Cow<'c, [u8]>)> {
    let first = keys.next()?;
    let slot = slot_of(&first);
    keys.all(|key| slot_of(&key) == slot).then_some((slot, first))
}

/// The items of an array, each still in RESP.
fn split(mut array: &[u8]) -> Option<Vec<Vec<u8>>> {
    let count = take_head(&mut array, b'*')?;
    let item = |_| {
        let before = array;
        Value::take(&mut array).ok()??;
        Some(before[..before.len() - array.len()].to_vec())
    };
    (0..count).map(item).collect()
}
