//! Decides whether this node's links are lossy.
//!
//! A sender sees only the loss of its own packets, and cannot tell which end is at fault. So nodes report their losses, and a peer is a
//! *witness* against this node if the link between the two loses many more packets, in either direction, than that peer's usual link.
//!
//! # Invariants
//! - It takes most peers as witnesses, and at least two. So one bad link, or links that are all bad, move no leader.
//! - Congestion and short outages count towards a peer's usual loss, and never against this node.
//! - A peer that has recently been lossy itself is no witness. Loss that follows the leaders would otherwise pass them round.
//!
//! Pure: time is an argument.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use generation_peers::PacketCounts;

use super::report::{LinkReport, MAX_LOSSES};

/// Time between two samples.
const SAMPLE: Duration = Duration::from_secs(1);

/// Samples over which loss is measured, and how many of the worst are left out as outages.
const WINDOW: usize = 10;
const OUTLIERS: usize = 3;

/// Fewer packets say nothing about a link.
const MIN_PACKETS: u64 = 40;

/// A link is lossy from this loss on, and stays so down to the second one, if that is [`FACTOR`] times the usual loss.
const LOSSY_PERCENT: u8 = 5;
const RECOVERED_PERCENT: u8 = 2;
const FACTOR: u8 = 5;

/// How long the witnesses must have agreed for the fault to begin, and not agreed for it to end.
const LOSSY_FOR: Duration = Duration::from_secs(3);
const RECOVERED_FOR: Duration = Duration::from_secs(15);

/// For how long a peer that was lossy is no witness.
const EXCLUDED_FOR: Duration = Duration::from_mins(5);

/// The recent packets to one peer.
#[derive(Debug)]
struct Meter {
    total: PacketCounts,
    seen_at: Instant,
    samples: VecDeque<PacketCounts>,
}

impl Meter {
    fn record(&mut self, now: Instant, total: PacketCounts) {
        let before = std::mem::replace(&mut self.total, total);
        if self.samples.len() == WINDOW {
            self.samples.pop_front();
        }
        self.samples.push_back(PacketCounts {
            sent: total.sent.saturating_sub(before.sent),
            lost: total.lost.saturating_sub(before.lost),
            unexplained: total.unexplained.saturating_sub(before.unexplained),
        });
        self.seen_at = now;
    }

    /// The loss of any cause.
    fn loss_percent(&self) -> u8 {
        percent(self.samples.iter().map(|sample| (sample.lost, sample.sent)))
    }

    /// The loss that neither congestion nor an outage explains.
    fn fault_percent(&self) -> u8 {
        let sum = |of: fn(&PacketCounts) -> u64| self.samples.iter().map(of).sum::<u64>();
        // A queue that overflows all the time is not full at every measurement.
        let is_congested = 2 * sum(|sample| sample.unexplained) < sum(|sample| sample.lost);
        if is_congested || self.samples.iter().filter(|sample| sample.unexplained > 0).count() <= OUTLIERS {
            return 0;
        }
        let mut samples: Vec<_> = self
            .samples
            .iter()
            .map(|sample| (sample.unexplained, sample.sent))
            .collect();
        samples.sort_by_key(|(lost, sent)| lost * 1_000 / sent.max(&1));
        percent(samples.into_iter().rev().skip(OUTLIERS))
    }
}

/// The loss over pairs of lost and sent packets.
fn percent(samples: impl Iterator<Item = (u64, u64)>) -> u8 {
    let (lost, sent) = samples.fold((0, 0), |sum, (lost, sent)| (sum.0 + lost, sum.1 + sent));
    (lost * 100 / sent.max(MIN_PACKETS)).min(100) as u8
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct LinkWatch {
    /// By peer. One that is down stays for a window, because a lossy link breaks now and then.
    meters: BTreeMap<u64, Meter>,
    /// Until when each of these peers is no witness.
    excluded: BTreeMap<u64, Instant>,
    sampled_at: Option<Instant>,
    accused_since: Option<Instant>,
    lossy_until: Option<Instant>,
    report: LinkReport,
}

impl LinkWatch {
    /// The findings of the last sample.
    pub(super) const fn report(&self) -> &LinkReport {
        &self.report
    }

    /// Takes a sample if one is due, given the packets from node `own` to each live peer, and the peers' reports.
    pub(super) fn observe<'r>(
        &mut self,
        now: Instant,
        own: u64,
        packets: impl Iterator<Item = (u64, PacketCounts)>,
        report_of: impl Fn(u64) -> Option<&'r LinkReport>,
    ) {
        if self.sampled_at.is_some_and(|at| now < at + SAMPLE) {
            return;
        }
        self.sampled_at = Some(now);
        for (node, total) in packets {
            let new = || Meter {
                total,
                seen_at: now,
                samples: VecDeque::new(),
            };
            self.meters.entry(node).or_insert_with(new).record(now, total);
            if report_of(node).is_some_and(|report| report.is_lossy) && !self.report.is_lossy {
                self.excluded.insert(node, now + EXCLUDED_FOR);
            }
        }
        self.meters
            .retain(|_, meter| now < meter.seen_at + SAMPLE * WINDOW as u32);
        self.excluded.retain(|_, until| now < *until);

        let least = if self.report.is_lossy {
            RECOVERED_PERCENT
        } else {
            LOSSY_PERCENT
        };
        let mut witnesses = 0;
        let mut losses = BTreeMap::new();
        for (&node, meter) in &self.meters {
            let report = report_of(node);
            let outbound = meter.fault_percent();
            let inbound = report.and_then(|report| report.losses.get(&own).copied());
            let loss = outbound.max(inbound.unwrap_or(0));
            let usual = report.map_or(0, |report| report.usual_percent);
            witnesses += usize::from(loss >= least && usual <= loss / FACTOR && !self.excluded.contains_key(&node));
            if outbound >= RECOVERED_PERCENT && losses.len() < MAX_LOSSES {
                losses.insert(node, outbound);
            }
        }
        let is_accused = witnesses >= 2 && witnesses * 2 > self.meters.len();
        self.accused_since = is_accused.then(|| self.accused_since.unwrap_or(now));
        if self
            .accused_since
            .is_some_and(|since| self.report.is_lossy || now >= since + LOSSY_FOR)
        {
            self.lossy_until = Some(now + RECOVERED_FOR);
        }
        let live = self.meters.values().filter(|meter| meter.seen_at == now);
        let mut all: Vec<u8> = live.map(Meter::loss_percent).collect();
        all.sort_unstable();
        self.report = LinkReport {
            is_lossy: self.lossy_until.is_some_and(|until| now < until),
            usual_percent: all.get(all.len().saturating_sub(1) / 2).copied().unwrap_or(0),
            losses,
        };
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use generation_env::types::time::test_origin;

    use super::*;

    /// The nodes that are ever lossy in two minutes. `loss` gives the percentage in a second from one node to another.
    fn lossy(nodes: u64, loss: impl Fn(u32, u64, u64) -> u64) -> Vec<u64> {
        let mut watches: Vec<_> = (0..nodes).map(|_| LinkWatch::default()).collect();
        let start = test_origin();
        let mut found = BTreeSet::new();
        for second in 0..120 {
            let reports: Vec<_> = watches.iter().map(|watch| watch.report().clone()).collect();
            for (own, watch) in (0..).zip(&mut watches) {
                let packets = (0..nodes).filter(|node| *node != own).map(|node| {
                    let sent = u64::from(second) * 100;
                    let dropped = (0..second).map(|at| loss(at, own, node)).sum();
                    (
                        node,
                        PacketCounts {
                            sent,
                            lost: dropped,
                            unexplained: dropped,
                        },
                    )
                });
                watch.observe(start + SAMPLE * second, own, packets, |node| reports.get(node as usize));
                found.extend(watch.report().is_lossy.then_some(own));
            }
        }
        Vec::from_iter(found)
    }

    #[test]
    fn loss_in_either_direction_is_blamed_on_the_node_that_its_links_share() {
        for nodes in [3, 4, 7] {
            assert_eq!(lossy(nodes, |_, from, to| 20 * u64::from(from == 1 || to == 1)), [1]);
            assert_eq!(lossy(nodes, |_, from, _| 5 * u64::from(from == 1)), [1]);
            assert_eq!(lossy(nodes, |_, _, to| 5 * u64::from(to == 1)), [1]);
        }
    }

    #[test]
    fn nobody_is_blamed_for_one_link_for_all_links_or_for_an_outage() {
        assert_eq!(lossy(3, |_, from, to| 20 * u64::from(from + to == 1)), [0; 0]);
        assert_eq!(lossy(2, |_, from, _| 20 * from), [0; 0]);
        assert_eq!(
            lossy(3, |at, from, _| (10 + 10 * from) * u64::from(at % 40 > 20)),
            [0; 0]
        );
        assert_eq!(
            lossy(3, |at, from, _| 100 * u64::from(from == 1 && at % 20 < 3)),
            [0; 0]
        );
    }

    #[test]
    fn loss_that_follows_the_leader_moves_it_once() {
        assert_eq!(lossy(3, |at, from, _| 20 * u64::from(from == u64::from(at / 40))), [0]);
    }
}
