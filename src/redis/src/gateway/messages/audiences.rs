//! The channels and patterns that have the most subscribers on a core, for diagnostics.

use std::cmp::Reverse;

use generation_proto::diagnostics::{Audience, Key, Waiting};

use super::registry::{Registry, Topic};

const REPORTED: usize = 64;

pub(crate) fn largest(registry: &Registry) -> Vec<Audience> {
    let each = Topic::ALL
        .into_iter()
        .flat_map(|topic| registry.audiences(topic).iter().map(move |named| (topic, named)));
    let mut all: Vec<_> = each.collect();
    all.sort_by_key(|(_, (_, audience))| Reverse(audience.members.len()));
    let largest = all.into_iter().take(REPORTED).map(|(topic, (name, audience))| {
        let waiting = if topic == Topic::Pattern {
            Waiting::Pattern
        } else {
            Waiting::Channel
        };
        let reaches = audience.members.values();
        let databases = reaches.fold(0, |all, reach| all | reach.messages | reach.notifications);
        Audience::new(waiting, databases, Key::new(name), audience.members.len() as u32)
    });
    largest.collect()
}
