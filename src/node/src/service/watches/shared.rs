//! Channels that carry many watchers: which request has started which watcher, and who waits for room in the output.
//!
//! A channel knows one watcher number. For a shared channel that is the number of its first watcher, which stays the key of the whole
//! group here after that watcher has ended.

use std::collections::{BTreeMap, VecDeque};

use generation_env::types::origin::ChannelRef;

use super::delivery::REPLY_BYTES;
use crate::service::channels::Channels;

/// The watchers of one channel.
#[derive(Debug)]
struct Group {
    channel: ChannelRef,
    /// Watcher numbers by request id.
    watchers: BTreeMap<u64, u64>,
    /// Watchers that have found the output full, in that order. Some may have ended.
    waiting: VecDeque<u64>,
}

/// The shared channels of one core.
#[derive(Debug, Default)]
pub(super) struct SharedChannels {
    groups: BTreeMap<u64, Group>,
    /// Groups with waiting watchers whose output has been taken.
    drained: VecDeque<u64>,
}

/// Whether a shared channel takes another reply.
pub(super) fn has_room(channels: &Channels, channel: ChannelRef) -> bool {
    channels
        .get(channel)
        .is_some_and(|channel| channel.output().len() < REPLY_BYTES)
}

impl SharedChannels {
    fn group(&mut self, channels: &Channels, channel: ChannelRef) -> Option<&mut Group> {
        self.groups.get_mut(&channels.get(channel)?.watcher()?)
    }

    /// Adds the watcher that request `id` has started. Returns the one that had this id.
    pub(super) fn insert(&mut self, channels: &mut Channels, channel: ChannelRef, id: u64, number: u64) -> Option<u64> {
        if let Some(group) = self.group(channels, channel) {
            return group.watchers.insert(id, number);
        }
        channels.watch(channel, number);
        let watchers = BTreeMap::from([(id, number)]);
        let waiting = VecDeque::new();
        self.groups.insert(
            number,
            Group {
                channel,
                watchers,
                waiting,
            },
        );
        None
    }

    /// The watcher that request `id` has started.
    pub(super) fn find(&mut self, channels: &Channels, channel: ChannelRef, id: u64) -> Option<u64> {
        self.group(channels, channel)?.watchers.get(&id).copied()
    }

    /// Removes and returns the watcher that request `id` has started.
    pub(super) fn remove(&mut self, channels: &Channels, channel: ChannelRef, id: u64) -> Option<u64> {
        self.group(channels, channel)?.watchers.remove(&id)
    }

    /// Removes a group and returns its watchers. `None`: the key is that of a watcher with a channel of its own.
    pub(super) fn close(&mut self, key: u64) -> Option<Vec<u64>> {
        Some(self.groups.remove(&key)?.watchers.into_values().collect())
    }

    /// Queues a watcher until its channel has room.
    pub(super) fn wait(&mut self, channels: &Channels, channel: ChannelRef, number: u64) {
        if let Some(group) = self.group(channels, channel) {
            group.waiting.push_back(number);
        }
    }

    /// Records that a channel's output was taken. Returns whether the key is that of a group.
    pub(super) fn drained(&mut self, key: u64) -> bool {
        let group = self.groups.get(&key);
        if group.is_some_and(|group| !group.waiting.is_empty()) {
            self.drained.push_back(key);
        }
        group.is_some()
    }

    /// Whether a waiting watcher may have room.
    pub(super) fn has_turn(&self) -> bool {
        !self.drained.is_empty()
    }

    /// Takes a waiting watcher whose channel has room.
    pub(super) fn next_turn(&mut self, channels: &Channels) -> Option<u64> {
        loop {
            let key = self.drained.pop_front()?;
            let group = self
                .groups
                .get_mut(&key)
                .filter(|group| has_room(channels, group.channel));
            if let Some(number) = group.and_then(|group| group.waiting.pop_front()) {
                self.drained.push_back(key);
                return Some(number);
            }
        }
    }
}
