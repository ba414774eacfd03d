//! While a majority of every shard is healthy and connected, a request through any node that reaches one of them succeeds in time.
//!
//! A history states its impairments in [`Event::Health`]; without such an event nothing is checked. An operation is judged if all of this
//! holds from its call until its time limit:
//! - The grace period after the last change of health is over.
//! - Each shard has a majority of replicas that are neither down nor impaired, and all reach each other.
//! - Its client reaches a node that is not down, and that is in each such majority or reaches a member of it. For a client that is
//!   [attached](Event::Attached) to one node, this must be that node.
//!
//! Two hosts reach each other if the link between them is cut in neither direction.

use std::collections::BTreeMap;

use super::Report;
use crate::history::health::Health;
use crate::history::{Event, History, Operation, Outcome};
use crate::network::Host;

const NANOS_PER_MS: u64 = 1_000_000;

/// The time between two changes of health.
struct Period<'a> {
    from: u64,
    until: u64,
    health: &'a Health,
}

/// How a client reaches the cluster.
#[derive(Clone, Copy)]
struct Attachment {
    since: u64,
    machine: usize,
    node: Option<usize>,
}

/// See the module.
pub(super) fn check(history: &History, report: &mut Report) {
    let mut periods: Vec<Period<'_>> = Vec::new();
    let mut clients = BTreeMap::new();
    let mut attachments = BTreeMap::new();
    for event in &history.events {
        match *event {
            Event::Health { at, ref health } => {
                if let Some(last) = periods.last_mut() {
                    last.until = at;
                }
                periods.push(Period {
                    from: at,
                    until: u64::MAX,
                    health,
                });
            }
            Event::Attached {
                at: since,
                client,
                machine,
                node,
            } => drop(clients.insert(client, Attachment { since, machine, node })),
            Event::Call { id, client, .. } => attachments.extend(clients.get(&client).map(|known| (id, *known))),
            _ => {}
        }
    }
    if periods.is_empty() {
        return;
    }
    for operation in history.operations() {
        let Some(&attachment) = attachments.get(&operation.id) else {
            continue;
        };
        let Some(limit) = promised(&periods, &operation, attachment) else {
            continue;
        };
        report.judged();
        let why = match &operation.returned {
            Some((_, Outcome::Done(reply))) if reply.status == "out_of_memory" => "found no room".to_owned(),
            Some((_, Outcome::Refused { code })) if !VERDICTS.contains(&code.as_str()) => {
                format!("was refused ({code})")
            }
            Some((_, Outcome::InDoubt { code })) => format!("was left in doubt ({code})"),
            Some((at, _)) if at - operation.called <= limit => continue,
            Some((at, _)) => format!("took {} ms", (at - operation.called) / NANOS_PER_MS),
            None => "never returned".to_owned(),
        };
        let through = attachment.node.map(|node| format!(" through node {node}"));
        report.violation(format!(
            "operation {} of client {}{}, called at {} ms, {why}; it had to succeed within {} ms",
            operation.id,
            operation.client,
            through.unwrap_or_default(),
            operation.called / NANOS_PER_MS,
            limit / NANOS_PER_MS,
        ));
    }
}

/// The refusals with which a shard that works ends a Redis script over its limits, or a block whose watched key has changed. A script
/// that was loaded through a process which has ended may be unknown.
const VERDICTS: [&str; 4] = ["ERR", "EXECABORT", "watched_key_changed", "script_lost"];

/// The time within which an operation must succeed, in nanoseconds, if it must.
fn promised(periods: &[Period<'_>], operation: &Operation, attachment: Attachment) -> Option<u64> {
    let called = operation.called;
    let first = periods
        .iter()
        .find(|period| (period.from..period.until).contains(&called))?;
    let limit = first.health.limit_ms * NANOS_PER_MS;
    let overlapping = |from: u64| {
        let overlaps = move |period: &&Period<'_>| period.until > from && period.from <= called + limit;
        periods.iter().filter(overlaps)
    };
    let is_served = overlapping(called).all(|period| {
        let grace = period.health.grace_ms * NANOS_PER_MS;
        (grace == 0 || period.from + grace <= called) && serves(period.health, attachment)
    });
    // A connection does not survive its node.
    let was_down = |node| overlapping(attachment.since).any(|period| period.health.down.contains(&node));
    (is_served && !attachment.node.is_some_and(was_down)).then_some(limit)
}

/// Whether a client reaches a node that can use every shard.
fn serves(health: &Health, attachment: Attachment) -> bool {
    let is_usable = |node: usize| {
        !health.down.contains(&node)
            && health.reaches(Host::Client(attachment.machine), Host::Node(node))
            && health
                .shards
                .iter()
                .all(|replicas| reaches_majority(health, replicas, node))
    };
    match attachment.node {
        Some(node) => is_usable(node),
        None => health.shards.iter().flatten().copied().any(is_usable),
    }
}

/// Whether a shard has a healthy and connected majority, of which `node` is or reaches a member.
fn reaches_majority(health: &Health, replicas: &[usize], node: usize) -> bool {
    let reaches = |one: usize, other: usize| health.reaches(Host::Node(one), Host::Node(other));
    let is_healthy = |replica: &usize| !health.down.contains(replica) && !health.impaired.contains(replica);
    let healthy: Vec<usize> = replicas.iter().copied().filter(is_healthy).collect();
    let majority = replicas.len() / 2 + 1;
    let mut subsets = (0_u32..1 << healthy.len()).filter(|subset| subset.count_ones() as usize == majority);
    subsets.any(|subset| {
        let members = || {
            let places = (0..healthy.len()).filter(move |place| subset >> place & 1 == 1);
            places.map(|place| healthy[place])
        };
        members().all(|one| members().all(|other| reaches(one, other))) && members().any(|one| reaches(node, one))
    })
}
