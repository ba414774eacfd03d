//! A pipeline whose commands are each executed exactly once, in few round trips.
//!
//! A session number covers one write to one slot. So the commands of each slot go as a block, and the blocks of all slots at the same time.
//! Any other command is a *barrier*: it is sent by itself, after all before it have been answered and before any after it is sent.
//!
//! # Invariants
//! - Commands that share a slot take effect in their order.
//! - No command fails for another's sake. A block that is refused as a whole has changed nothing, and is sent again in halves.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::{StreamExt as _, stream};
use generation_proto::command::{PIECE_BYTES, Program};
use generation_proto::reply::ReplyError;

use super::call::malformed;
use super::execution::{Options, execute};
use crate::core::command::{Command, FromValue as _, Value, only_reads, take_head, take_words};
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
    place: Option<(u16, Vec<u8>)>,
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
        Command::new(words[0]).check_for_pipeline()?;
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
        let names = self.members.iter().map(|member| member.words[0]);
        let new: BTreeSet<_> = names.filter(|name| known.get(name).is_none()).collect();
        if !new.is_empty() {
            let info = Command::new("COMMAND").arg("INFO").args(new.iter().take(MAX_NAMES));
            if let [Value::Array(infos)] = &self.ask(vec![info]).await?[..] {
                new.iter().zip(infos).for_each(|(name, info)| known.learn(name, info));
            }
        }
        let all_keys: Vec<_> = self.members.iter().map(|member| known.get(member.words[0])).collect();
        let movable = self
            .members
            .iter()
            .zip(&all_keys)
            .filter(|(_, keys)| **keys == Some(Keys::Movable));
        let questions = movable.map(|(member, _)| Command::new("COMMAND").arg("GETKEYS").args(&member.words));
        let questions = questions.collect();
        let mut answers = self.ask(questions).await?.into_iter();
        let placement = client.inner.placement();
        for (member, keys) in self.members.iter_mut().zip(all_keys) {
            let keys = match keys {
                Some(Keys::At { first, last, step }) => {
                    let from_end = |_| member.words.len().saturating_add_signed(last);
                    let end = usize::try_from(last).unwrap_or_else(from_end) + 1;
                    let keys = member.words.iter().take(end).skip(first).step_by(step);
                    keys.map(|key| key.to_vec()).collect()
                }
                Some(Keys::Movable) => answers
                    .next()
                    .and_then(|keys| Vec::<Vec<u8>>::from_value(&keys))
                    .unwrap_or_default(),
                Some(Keys::Alone) | None => Vec::new(),
            };
            let slot_of = |key: &Vec<u8>| placement.slot_of(client.database, key);
            let slot = keys
                .first()
                .map(slot_of)
                .filter(|slot| keys.iter().all(|key| slot_of(key) == *slot));
            member.place = slot.zip(keys.into_iter().next());
        }
        Ok(())
    }

    /// Sends commands that change nothing.
    async fn ask(&self, questions: Vec<Command>) -> Result<Vec<Value>, Error> {
        if questions.is_empty() {
            return Ok(Vec::new());
        }
        let mut bytes = Vec::new();
        for question in questions {
            question.encode(&mut bytes);
        }
        let options = Options {
            flags: Program::PIPELINE,
            ..self.options
        };
        let replies = execute(self.client, bytes.clone(), None, options).await?;
        let mut rest = &replies[..];
        std::iter::from_fn(|| {
            Value::take(&mut rest)
                .map_err(|error| malformed(&bytes, error))
                .transpose()
        })
        .collect()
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
                Ok(replies.into_iter().flat_map(|(_, reply)| reply).collect())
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
            return Ok(Some(vec![
                execute(self.client, first.bytes.to_vec(), key, self.options).await?,
            ]));
        }
        let mut bytes = Vec::new();
        Command::new("MULTI").encode(&mut bytes);
        for position in positions {
            bytes.extend_from_slice(self.members[*position].bytes);
        }
        Command::new("EXEC").encode(&mut bytes);
        let reply = execute(self.client, bytes.clone(), key, self.options).await?;
        if reply.starts_with(b"-") {
            return Ok(None);
        }
        let replies = split(&reply).filter(|replies| replies.len() == positions.len());
        replies
            .map(Some)
            .ok_or_else(|| malformed(&bytes, ReplyError("reply of a block")))
    }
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
