//! The network between the machines: every packet passes here, and what becomes of it follows from the link it takes and the seed.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use generation_sim::Dice;
use tun_rs::SyncDevice;

/// More than any packet.
const BUFFER: usize = 65_536;
/// How long the router sleeps when nothing is on its way.
const IDLE: Duration = Duration::from_mins(1);

/// One way between two machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    /// Whether anything gets through.
    pub is_open: bool,
    /// Microseconds that each packet takes.
    pub delay_us: u64,
    /// Microseconds that it may take longer, each as it happens: packets overtake each other.
    pub jitter_us: u64,
    /// Of 1,000 packets, those that are lost.
    pub lost: u64,
    /// Of 1,000 packets, those that come twice.
    pub doubled: u64,
}

impl Link {
    /// A cable: nothing happens to a packet.
    pub const GOOD: Self = Self {
        is_open: true,
        delay_us: 0,
        jitter_us: 0,
        lost: 0,
        doubled: 0,
    };

    /// After which times a packet arrives: once, twice, or never.
    fn fate(&self, dice: &mut Dice) -> impl Iterator<Item = Duration> + use<> {
        let copies = match (self.is_open && !dice.chance(self.lost), dice.chance(self.doubled)) {
            (false, _) => 0,
            (true, false) => 1,
            (true, true) => 2,
        };
        let mut time = || Duration::from_micros(self.delay_us + dice.below(self.jitter_us + 1));
        let times = [time(), time()];
        times.into_iter().take(copies)
    }
}

/// The links between all machines, `[from][to]`.
pub type Links = Vec<Vec<Link>>;

/// What became of packets.
#[derive(Debug, Default)]
struct Counts {
    passed: AtomicU64,
    lost: AtomicU64,
    doubled: AtomicU64,
}

/// A packet on its way: when it arrives, a number that keeps the order of what arrives at once, where to, and itself.
type Flying = Reverse<(Instant, u64, usize, Vec<u8>)>;

/// The router. It works as long as the process.
#[derive(Debug)]
pub struct Router {
    links: Arc<Mutex<Links>>,
    counts: Arc<Counts>,
}

impl Router {
    /// Connects machines by the other ends of their devices. Nothing happens to packets at first.
    pub fn start(devices: Vec<(Ipv4Addr, SyncDevice)>, seed: u64) -> io::Result<Self> {
        let count = devices.len();
        let links = Arc::new(Mutex::new(vec![vec![Link::GOOD; count]; count]));
        let counts = Arc::new(Counts::default());
        let (addrs, devices): (Vec<_>, Vec<_>) = devices.into_iter().unzip();
        let devices: Arc<[SyncDevice]> = devices.into();
        let (launch, launched) = mpsc::channel();
        for from in 0..count {
            let addrs = addrs.clone();
            let devices = Arc::clone(&devices);
            let links = Arc::clone(&links);
            let counts = Arc::clone(&counts);
            let launch = launch.clone();
            let mut dice = Dice::new(seed ^ from as u64);
            thread::Builder::new().name(format!("from-{from}")).spawn(move || {
                let mut buffer = vec![0; BUFFER];
                while let Ok(len) = devices[from].recv(&mut buffer) {
                    let packet = &buffer[..len];
                    let Some(to) = destination(packet).and_then(|addr| addrs.iter().position(|have| *have == addr))
                    else {
                        continue;
                    };
                    let link = held(&links)[from][to];
                    let mut copies = 0;
                    for after in link.fate(&mut dice) {
                        copies += 1;
                        // The other end lives as long as this process.
                        let _ = launch.send((Instant::now() + after, to, packet.to_vec()));
                    }
                    let count = match copies {
                        0 => &counts.lost,
                        1 => &counts.passed,
                        _ => &counts.doubled,
                    };
                    count.fetch_add(1, Ordering::Relaxed);
                }
            })?;
        }
        thread::Builder::new()
            .name("router".into())
            .spawn(move || deliver(&launched, &devices))?;
        Ok(Self { links, counts })
    }

    /// Changes the network.
    pub fn change(&self, change: impl FnOnce(&mut Links)) {
        change(&mut held(&self.links));
    }

    /// Packets so far: passed, lost, doubled.
    pub fn packets(&self) -> [u64; 3] {
        let counts = &self.counts;
        [&counts.passed, &counts.lost, &counts.doubled].map(|count| count.load(Ordering::Relaxed))
    }
}

fn held(links: &Mutex<Links>) -> MutexGuard<'_, Links> {
    links.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Hands each packet over when its time has come.
fn deliver(launched: &mpsc::Receiver<(Instant, usize, Vec<u8>)>, devices: &[SyncDevice]) {
    let mut flying: BinaryHeap<Flying> = BinaryHeap::new();
    let mut number = 0;
    loop {
        let now = Instant::now();
        while let Some(Reverse((at, ..))) = flying.peek()
            && *at <= now
            && let Some(Reverse((_, _, to, packet))) = flying.pop()
        {
            // A queue that is full loses packets, as networks do.
            let _ = devices[to].send(&packet);
        }
        let timeout = flying.peek().map_or(IDLE, |Reverse((at, ..))| at.duration_since(now));
        match launched.recv_timeout(timeout) {
            Ok((at, to, packet)) => {
                number += 1;
                flying.push(Reverse((at, number, to, packet)));
            }
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Where an IPv4 packet wants to go (RFC 791, section 3.1).
fn destination(packet: &[u8]) -> Option<Ipv4Addr> {
    let is_v4 = packet.first()? >> 4 == 4;
    let addr: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
    is_v4.then(|| addr.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_of_the_fourth_version_say_where_they_go() {
        let mut packet = vec![0; 20];
        packet[0] = 0x45;
        packet[16..].copy_from_slice(&[10, 1, 2, 3]);
        assert_eq!(destination(&packet), Some(Ipv4Addr::new(10, 1, 2, 3)));
        assert_eq!(destination(&packet[..19]), None);
        packet[0] = 0x60;
        assert_eq!(destination(&packet), None);
        assert_eq!(destination(&[]), None);
    }

    #[test]
    fn what_becomes_of_a_packet_is_what_its_link_says() {
        let mut dice = Dice::new(1);
        let mut copies = |link: Link| -> Vec<usize> {
            let mut of = || link.fate(&mut dice).count();
            (0..1000).map(|_| of()).collect()
        };
        assert!(copies(Link::GOOD).iter().all(|copies| *copies == 1));
        let closed = Link {
            is_open: false,
            ..Link::GOOD
        };
        assert!(copies(closed).iter().all(|copies| *copies == 0));
        let bad = Link {
            lost: 500,
            doubled: 500,
            ..Link::GOOD
        };
        let seen = copies(bad);
        assert!((0..3).all(|copies| seen.contains(&copies)));
        let slow = Link {
            delay_us: 700,
            jitter_us: 300,
            ..Link::GOOD
        };
        let times: Vec<Duration> = (0..1000).flat_map(|_| slow.fate(&mut dice)).collect();
        let range = Duration::from_micros(700)..=Duration::from_millis(1);
        assert!(times.iter().all(|time| range.contains(time)));
        assert!(times.iter().any(|time| *time > times[0]) || times.iter().any(|time| *time < times[0]));
    }
}
