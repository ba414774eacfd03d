//! The network between hosts: how long a datagram takes, whether it arrives, how often, and who is cut off from whom.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::dice::Dice;

/// A machine on the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Host {
    /// A node, by number.
    Node(usize),
    /// A client, by number.
    Client(usize),
}

/// The capacity of a link, and the queue in front of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bandwidth {
    /// Rate of UDP payload.
    pub bits_per_second: u64,
    /// Bytes that may wait; a datagram beyond them is dropped.
    pub queue_bytes: u64,
}

impl Bandwidth {
    /// So many Mbit/s, with a queue that takes `queue` to drain.
    pub fn mbit(rate: u64, queue: Duration) -> Self {
        Self {
            bits_per_second: rate * 1_000_000,
            queue_bytes: rate * queue.as_micros() as u64 / 8,
        }
    }

    fn time_of(&self, bytes: u64) -> Duration {
        Duration::from_nanos(bytes * 8_000_000_000 / self.bits_per_second)
    }
}

/// A link of limited bandwidth, shared by all datagrams from any of some hosts to any of some others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bottleneck {
    /// Senders.
    pub from: Vec<Host>,
    /// Receivers.
    pub to: Vec<Host>,
    /// Its capacity.
    pub bandwidth: Bandwidth,
}

/// How the network and the mesh behave everywhere.
#[derive(Debug, Clone)]
pub struct Weather {
    /// Datagrams lost, of 1,000.
    pub loss_per_mille: u64,
    /// The same for single links, from one host to another.
    pub link_loss_per_mille: BTreeMap<(Host, Host), u64>,
    /// Datagrams that arrive twice, of 1,000. The copy takes a time of its own.
    pub duplicate_per_mille: u64,
    /// Shortest time a datagram takes.
    pub delay: Duration,
    /// How much longer a datagram between two nodes takes than one of a client.
    pub distance: Duration,
    /// Links of limited bandwidth.
    pub bottlenecks: Vec<Bottleneck>,
    /// At most this much longer; a long one reorders.
    pub jitter: Duration,
    /// Datagrams that are held up, of 1,000.
    pub tail_per_mille: u64,
    /// How much longer than the others a datagram that is held up may take.
    pub tail: Duration,
    /// Whether datagrams reach the core their connection id names, as a kernel with steering sees to it. Otherwise the sender's
    /// port decides.
    pub steering: bool,
    /// Messages a core's mesh queue holds.
    pub mesh_capacity: usize,
    /// Datagrams the socket of a core that does not read holds.
    pub socket_capacity: usize,
    /// What a probe of a node's port finds.
    pub closed_ports: ClosedPorts,
}

/// Which ports a probe finds closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClosedPorts {
    /// None: a firewall drops the answers.
    Unreported,
    /// Those of the nodes that are down.
    Reported,
    /// All: the answers are forged.
    Forged,
}

impl Default for Weather {
    fn default() -> Self {
        Self {
            loss_per_mille: 0,
            link_loss_per_mille: BTreeMap::new(),
            duplicate_per_mille: 0,
            delay: Duration::from_micros(50),
            distance: Duration::ZERO,
            bottlenecks: Vec::new(),
            jitter: Duration::ZERO,
            tail_per_mille: 0,
            tail: Duration::ZERO,
            steering: true,
            mesh_capacity: 4096,
            socket_capacity: 4096,
            closed_ports: ClosedPorts::Unreported,
        }
    }
}

/// What is wrong with particular links. A link is directed.
#[derive(Debug, Default)]
pub(crate) struct Links {
    cut: BTreeSet<(Host, Host)>,
    slow: BTreeMap<(Host, Host), Duration>,
    /// When the queue of each bottleneck that was used is empty.
    busy_until: Vec<(Bottleneck, Instant)>,
    /// No client reaches a node, and none is reached.
    pub(crate) clients_cut: bool,
}

impl Links {
    /// Cuts the way from each of `from` to each of `to`.
    pub(crate) fn cut(&mut self, from: &[Host], to: &[Host]) {
        for (&a, &b) in pairs(from, to) {
            self.cut.insert((a, b));
        }
    }

    /// Opens the way from each of `from` to each of `to` again.
    pub(crate) fn mend(&mut self, from: &[Host], to: &[Host]) {
        for (&a, &b) in pairs(from, to) {
            self.cut.remove(&(a, b));
            self.slow.remove(&(a, b));
        }
    }

    /// Makes every datagram from each of `from` to each of `to` take `extra` longer.
    pub(crate) fn slow(&mut self, from: &[Host], to: &[Host], extra: Duration) {
        for (&a, &b) in pairs(from, to) {
            self.slow.insert((a, b), extra);
        }
    }

    /// Opens every way and slows none.
    pub(crate) fn heal(&mut self) {
        self.cut.clear();
        self.slow.clear();
        self.clients_cut = false;
    }

    /// Passes a datagram of `len` bytes through the bottlenecks on its way. Gives how long that takes; `None`: a queue is full.
    pub(crate) fn queue(
        &mut self,
        weather: &Weather,
        now: Instant,
        (from, to): (Host, Host),
        len: u64,
    ) -> Option<Duration> {
        let mut at = now;
        let is_on_way = |link: &&Bottleneck| link.from.contains(&from) && link.to.contains(&to);
        for link in weather.bottlenecks.iter().filter(is_on_way) {
            let place = self.busy_until.iter().position(|(known, _)| known == link);
            let place = place.unwrap_or_else(|| {
                self.busy_until.push((link.clone(), now));
                self.busy_until.len() - 1
            });
            let busy_until = &mut self.busy_until[place].1;
            let bandwidth = link.bandwidth;
            if busy_until.saturating_duration_since(at) > bandwidth.time_of(bandwidth.queue_bytes) {
                return None;
            }
            at = at.max(*busy_until) + bandwidth.time_of(len);
            *busy_until = at;
        }
        Some(at - now)
    }

    /// How long each copy of a datagram takes; none arrives when there is none.
    pub(crate) fn fate(
        &self,
        weather: &Weather,
        dice: &mut Dice,
        from: Host,
        to: Option<Host>,
    ) -> [Option<Duration>; 2] {
        let link = to.map(|to| (from, to));
        let is_of_client = matches!((from, to), (Host::Client(_), _) | (_, Some(Host::Client(_))));
        if self.clients_cut && is_of_client {
            return [None, None];
        }
        let loss = link.and_then(|link| weather.link_loss_per_mille.get(&link).copied());
        if link.is_some_and(|link| self.cut.contains(&link)) || dice.chance(loss.unwrap_or(weather.loss_per_mille)) {
            return [None, None];
        }
        let slow = link.and_then(|link| self.slow.get(&link).copied()).unwrap_or_default();
        let distance = if is_of_client { Duration::ZERO } else { weather.distance };
        let mut time = || {
            let jitter = dice.below(weather.jitter.as_nanos() as u64);
            let tail = if dice.chance(weather.tail_per_mille) {
                dice.below(weather.tail.as_nanos() as u64)
            } else {
                0
            };
            weather.delay + distance + slow + Duration::from_nanos(jitter + tail)
        };
        let first = time();
        let second = time();
        let twice = dice.chance(weather.duplicate_per_mille);
        [Some(first), twice.then_some(second)]
    }
}

fn pairs<'a>(from: &'a [Host], to: &'a [Host]) -> impl Iterator<Item = (&'a Host, &'a Host)> {
    from.iter()
        .flat_map(move |a| to.iter().map(move |b| (a, b)))
        .filter(|(a, b)| a != b)
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Host = Host::Node(0);
    const B: Host = Host::Node(1);
    const C: Host = Host::Client(0);

    fn arrivals(links: &Links, weather: &Weather, from: Host, to: Host) -> usize {
        let mut dice = Dice::new(1);
        (0..1_000)
            .map(|_| links.fate(weather, &mut dice, from, Some(to)).iter().flatten().count())
            .sum()
    }

    #[test]
    fn a_cut_is_one_way_and_mended_by_pair_or_all_at_once() {
        let mut links = Links::default();
        let weather = Weather::default();
        links.cut(&[A], &[A, B, C]);
        assert_eq!(arrivals(&links, &weather, A, B), 0);
        assert_eq!(arrivals(&links, &weather, A, C), 0);
        assert_eq!(arrivals(&links, &weather, B, A), 1_000);
        // Nobody is cut off from itself.
        assert_eq!(arrivals(&links, &weather, A, A), 1_000);
        links.mend(&[A], &[B]);
        assert_eq!(arrivals(&links, &weather, A, B), 1_000);
        assert_eq!(arrivals(&links, &weather, A, C), 0);
        links.heal();
        assert_eq!(arrivals(&links, &weather, A, C), 1_000);
    }

    #[test]
    fn loss_duplication_and_delay_are_as_often_as_said() {
        let links = Links::default();
        let lossy = Weather {
            loss_per_mille: 300,
            ..Weather::default()
        };
        assert!((600..800).contains(&arrivals(&links, &lossy, A, B)));
        let doubling = Weather {
            duplicate_per_mille: 300,
            ..Weather::default()
        };
        assert!((1_200..1_400).contains(&arrivals(&links, &doubling, A, B)));
        let tailed = Weather {
            jitter: Duration::from_millis(1),
            tail_per_mille: 100,
            tail: Duration::from_secs(1),
            ..Weather::default()
        };
        let mut dice = Dice::new(2);
        let times: Vec<_> = (0..1_000)
            .map(|_| links.fate(&tailed, &mut dice, A, Some(B))[0].unwrap())
            .collect();
        let slow = times.iter().filter(|time| **time > Duration::from_millis(2)).count();
        assert!((50..150).contains(&slow), "{slow}");
        assert!(times.iter().all(|time| *time >= tailed.delay));
    }

    #[test]
    fn a_bottleneck_spaces_datagrams_and_drops_those_beyond_its_queue() {
        let bottleneck = Bottleneck {
            from: vec![A, C],
            to: vec![B],
            bandwidth: Bandwidth::mbit(8, Duration::from_millis(2)),
        };
        let weather = Weather {
            bottlenecks: vec![bottleneck],
            ..Weather::default()
        };
        let mut links = Links::default();
        let start = Instant::now();
        let mut send = |at_ms, link| {
            let took = links.queue(&weather, start + Duration::from_millis(at_ms), link, 1_000);
            took.map(|took| took.as_millis())
        };
        let burst = [(A, B), (C, B), (A, B), (A, B), (B, A)].map(|link| send(0, link));
        assert_eq!(burst, [Some(1), Some(2), Some(3), None, Some(0)]);
        assert_eq!(send(2, (A, B)), Some(2));
        assert_eq!(send(9, (A, B)), Some(1));
    }

    #[test]
    fn a_slow_link_adds_its_time_in_its_direction() {
        let mut links = Links::default();
        let weather = Weather::default();
        links.slow(&[A], &[B], Duration::from_millis(80));
        let mut dice = Dice::new(3);
        let mut time = |from, to| links.fate(&weather, &mut dice, from, Some(to))[0].unwrap();
        assert_eq!(time(A, B), weather.delay + Duration::from_millis(80));
        assert_eq!(time(B, A), weather.delay);
    }
}
