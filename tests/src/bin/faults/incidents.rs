//! What is done to a cluster, one thing after another: each begins, lasts, and is undone before the next.

use std::io;
use std::thread::sleep;
use std::time::Duration;

use generation_sim::Dice;
use generation_tests::clock::Clock;
use generation_tests::disk::Disk;
use generation_tests::network::router::{Link, Router};
use rustix::process::Signal;

use crate::moments::Moments;
use crate::node::Node;

/// What something needs of the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// A network of the cluster's own.
    Network,
    /// File systems of the nodes' own.
    Disks,
    /// Control groups.
    Limits,
    /// Clocks of the nodes' own.
    Clocks,
}

/// Something that can be done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Incident {
    /// A node hears nobody and is heard by nobody.
    Isolation,
    /// A node is heard by all and hears nobody, or the other way round.
    Deafness,
    /// Two nodes do not reach each other; the third reaches both.
    Rift,
    /// Every link is slow, loses packets, doubles them and changes their order.
    Storm,
    /// A node is stopped, and goes on as if nothing had been.
    Pause,
    /// A node is killed and started again.
    Kill,
    /// All nodes are killed at once and started again.
    KillAll,
    /// A machine has no power.
    PowerLoss,
    /// No machine has power.
    Blackout,
    /// A disk fails under a node that goes on.
    FailingDisk,
    /// A disk is full.
    FullDisk,
    /// A node has a tenth of a core.
    SlowCpu,
    /// The kernel kills a node because another process has taken all memory.
    OutOfMemory,
    /// A node's clock is set.
    ClockJump,
}

impl Incident {
    /// All of them.
    pub(crate) const ALL: [Self; 14] = [
        Self::Isolation,
        Self::Deafness,
        Self::Rift,
        Self::Storm,
        Self::Pause,
        Self::Kill,
        Self::KillAll,
        Self::PowerLoss,
        Self::Blackout,
        Self::FailingDisk,
        Self::FullDisk,
        Self::SlowCpu,
        Self::OutOfMemory,
        Self::ClockJump,
    ];

    /// Its name in reports.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Isolation => "isolation",
            Self::Deafness => "deafness",
            Self::Rift => "rift",
            Self::Storm => "storm",
            Self::Pause => "pause",
            Self::Kill => "kill",
            Self::KillAll => "kill all",
            Self::PowerLoss => "power loss",
            Self::Blackout => "blackout",
            Self::FailingDisk => "failing disk",
            Self::FullDisk => "full disk",
            Self::SlowCpu => "slow cpu",
            Self::OutOfMemory => "out of memory",
            Self::ClockJump => "clock jump",
        }
    }

    /// What it needs.
    pub(crate) const fn need(self) -> Option<Need> {
        match self {
            Self::Isolation | Self::Deafness | Self::Rift | Self::Storm => Some(Need::Network),
            Self::Pause | Self::Kill | Self::KillAll => None,
            Self::PowerLoss | Self::Blackout | Self::FailingDisk | Self::FullDisk => Some(Need::Disks),
            Self::SlowCpu | Self::OutOfMemory => Some(Need::Limits),
            Self::ClockJump => Some(Need::Clocks),
        }
    }

    /// Does it to one of the nodes, or to all, for as long as the dice say, and undoes it.
    pub(crate) fn happen(self, site: &mut Site<'_>, dice: &mut Dice) -> Result<(), String> {
        let place = dice.below(site.nodes.len() as u64) as usize;
        let lasting = Duration::from_millis(500 + dice.below(2500));
        let failed = |error: io::Error| error.to_string();
        let count = site.nodes.len();
        match self {
            Self::Isolation => site.network(lasting, |from, to| {
                let is_cut = from == place || to == place;
                (!is_cut).then_some(Link::GOOD)
            }),
            Self::Deafness => {
                let is_mute = dice.chance(500);
                site.network(lasting, |from, to| {
                    let is_cut = if is_mute { from == place } else { to == place };
                    (!is_cut).then_some(Link::GOOD)
                });
            }
            Self::Rift => {
                let other = (place + 1) % count;
                site.network(lasting, |from, to| {
                    let is_cut = [(place, other), (other, place)].contains(&(from, to));
                    (!is_cut).then_some(Link::GOOD)
                });
            }
            Self::Storm => {
                let link = Link {
                    delay_us: dice.below(20_000),
                    jitter_us: dice.below(30_000),
                    lost: dice.below(200),
                    doubled: dice.below(200),
                    ..Link::GOOD
                };
                site.network(lasting, |_, _| Some(link));
            }
            Self::Pause => {
                site.nodes[place].signal(Signal::STOP);
                sleep(lasting);
                site.nodes[place].signal(Signal::CONT);
            }
            Self::Kill => {
                let node = &mut site.nodes[place];
                node.kill().map_err(failed)?;
                sleep(lasting);
                node.start()?;
            }
            Self::KillAll => {
                site.nodes.iter().for_each(|node| node.signal(Signal::KILL));
                site.start_all()?;
            }
            Self::PowerLoss => {
                site.nodes[place].lose_power()?;
                sleep(lasting);
                site.nodes[place].start()?;
            }
            Self::Blackout => {
                for node in site.nodes.iter_mut() {
                    node.lose_power()?;
                }
                site.start_all()?;
            }
            Self::FailingDisk => {
                let node = &mut site.nodes[place];
                let disk = node.disk.as_ref().ok_or("it has no disk of its own")?;
                disk.cut().map_err(failed)?;
                sleep(lasting);
                node.lose_power()?;
                node.start()?;
            }
            Self::FullDisk => {
                let disk = site.nodes[place].disk.as_ref().ok_or("it has no disk of its own")?;
                disk.fill().map_err(failed)?;
                sleep(lasting);
                disk.empty().map_err(failed)?;
            }
            Self::SlowCpu => {
                let limits = site.nodes[place].limits.as_ref().ok_or("it has no limits")?;
                limits.cpu(Some(10)).map_err(failed)?;
                sleep(lasting);
                limits.cpu(None).map_err(failed)?;
            }
            Self::OutOfMemory => {
                site.nodes[place].starve()?;
                sleep(lasting);
                site.nodes[place].start()?;
            }
            Self::ClockJump => {
                let most_ms = [500, 5_000, 120_000][dice.below(3) as usize];
                let off_ms = dice.below(2 * most_ms).cast_signed() - most_ms.cast_signed();
                site.set_clock(place, off_ms).map_err(failed)?;
                sleep(lasting + Clock::LAG);
                site.set_clock(place, 0).map_err(failed)?;
            }
        }
        Ok(())
    }
}

/// What there is to do something to.
pub(crate) struct Site<'a> {
    pub(crate) nodes: &'a mut [Node],
    /// The network; its first machines are the nodes'.
    pub(crate) router: Option<&'a Router>,
    /// Told when clocks are set.
    pub(crate) moments: &'a Moments,
}

impl Site<'_> {
    /// Has links be otherwise for a while; `None` is a closed one.
    fn network(&self, lasting: Duration, link: impl Fn(usize, usize) -> Option<Link>) {
        let Some(router) = self.router else { return };
        router.change(|links| {
            for (from, links) in links.iter_mut().enumerate() {
                for (to, place) in links.iter_mut().enumerate() {
                    let closed = Link {
                        is_open: false,
                        ..Link::GOOD
                    };
                    *place = link(from, to).unwrap_or(closed);
                }
            }
        });
        sleep(lasting);
        router.change(|links| links.iter_mut().for_each(|links| links.fill(Link::GOOD)));
    }

    fn start_all(&mut self) -> Result<(), String> {
        for node in self.nodes.iter_mut() {
            node.reap().map_err(|error| error.to_string())?;
        }
        // Together: none of them can serve alone.
        let started: Result<Vec<_>, String> = self.nodes.iter_mut().map(Node::launch).collect();
        let mut waited = self.nodes.iter().zip(started?);
        waited.try_for_each(|(node, ready)| node.wait(&ready))
    }

    fn set_clock(&self, place: usize, off_ms: i64) -> io::Result<()> {
        let clock = self.nodes[place].clock.as_ref();
        let clock = clock.ok_or_else(|| io::Error::other("it has no clock of its own"))?;
        // The time in the node's replies changes once more when it has compared its clock with the others.
        self.moments.set_clocks(Clock::LAG + Duration::from_secs(1));
        clock.set(off_ms)
    }
}

impl Node {
    /// What it has not flushed is lost, and it is dead.
    fn lose_power(&mut self) -> Result<(), String> {
        let failed = |error: io::Error| error.to_string();
        let disk = self.disk.as_ref().ok_or("it has no disk of its own")?;
        // It may have no power already.
        let _ = disk.cut();
        self.signal(Signal::KILL);
        self.reap().map_err(failed)?;
        self.disk.as_ref().map_or(Ok(()), Disk::restore)
    }
}
