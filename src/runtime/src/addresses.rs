//! DNS names of nodes: this node's own, and the [`AddressBook`] in which the cores look for the others.
//!
//! Names are resolved by the system's resolver on threads of their own. A core only reads the last result, and a failed look-up keeps it.

mod interfaces;

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread;
use std::time::{Duration, Instant};

use generation_env::types::host::AddressBook;
use generation_host::config::{Config, ConfigError};
use generation_host::directory::{DataDirectory, DirectoryError};

use crate::gossip::UdpGossip;
use crate::layout::Restart;

/// Least time between two look-ups of one name.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// How often this node's own name is looked up.
const OWN_INTERVAL: Duration = Duration::from_secs(5);

/// Most look-ups at a time, so that a few slow names do not delay the others.
const MAX_LOOKUPS: usize = 16;

/// Most look-ups that wait. One more is dropped, and repeated at the next failed dial.
const MAX_QUEUED: usize = 4_096;

/// Most peers that are looked up to find this node's own address. Each look-up may take seconds.
const PEERS_TRIED: usize = 3;

/// Most addresses that are kept of one name.
const MAX_ADDRESSES: usize = 8;

/// The addresses of `name` that a socket bound to `listen` can send to. It blocks.
fn look_up(name: &str, listen: SocketAddr) -> io::Result<Vec<SocketAddr>> {
    let is_dual_stack = listen.is_ipv6() && listen.ip().is_unspecified();
    let mut usable = Vec::new();
    for addr in name.to_socket_addrs()? {
        let addr = SocketAddr::new(addr.ip().to_canonical(), addr.port());
        let is_reachable = is_dual_stack || addr.is_ipv4() == listen.ip().to_canonical().is_ipv4();
        if is_reachable && !addr.ip().is_unspecified() && !usable.contains(&addr) {
            usable.push(addr);
        }
    }
    usable.truncate(MAX_ADDRESSES);
    if usable.is_empty() {
        let family = if listen.is_ipv4() { "IPv4" } else { "IPv6" };
        return Err(io::Error::other(format!(
            "it has no {family} address, which `listen = \"{listen}\"` needs"
        )));
    }
    Ok(usable)
}

/// Whether an interface of this machine has the address.
fn is_local(addr: SocketAddr) -> bool {
    UdpSocket::bind((addr.ip(), 0)).is_ok()
}

/// A node's own name, and what decides which address it advertises for it.
#[derive(Debug)]
struct OwnName {
    name: String,
    listen: SocketAddr,
    /// Some other nodes, as `HOST:PORT`.
    peers: Vec<String>,
}

impl OwnName {
    /// `None` if `node` advertises an IP address.
    fn of(config: &Config, node: u64) -> Option<Self> {
        let listed = config.cluster.nodes.iter().filter(|member| member.id != node);
        let listed = listed.map(|member| member.addr.to_string());
        let seeds = config.gossip.seeds.iter().map(ToString::to_string);
        Some(Self {
            name: config.advertised(node).name()?,
            listen: config.listen,
            peers: listed.chain(seeds).take(PEERS_TRIED).collect(),
        })
    }

    /// The address to advertise: the one that the node listens on, or else one of this machine.
    ///
    /// Debian's installer maps a host's own name to 127.0.1.1, so a loopback address says only that the name is this machine's.
    fn look_up(&self) -> io::Result<SocketAddr> {
        let rank = |addr: &SocketAddr| (addr.ip() != self.listen.ip(), addr.ip().is_loopback(), !is_local(*addr));
        let best = look_up(&self.name, self.listen)?.into_iter().min_by_key(rank);
        let best = best.ok_or_else(|| io::Error::other("it has no address"))?;
        if self.is_useless(best) {
            return Ok(outward(self.listen, self.peers.iter(), best.port()).unwrap_or(best));
        }
        Ok(best)
    }

    /// Whether `addr` is a loopback address although the node is meant to be reached from other machines.
    fn is_useless(&self, addr: SocketAddr) -> bool {
        let host = self.name.rsplit_once(':').map_or("", |(host, _)| host);
        let is_localhost = host.trim_end_matches('.').rsplit('.').next() == Some("localhost");
        addr.ip().is_loopback() && !self.listen.ip().is_loopback() && !is_localhost
    }
}

/// The address at which other machines most likely reach this one: that of `listen`, the one from which it reaches its `peers`, or that of
/// its main interface.
fn outward<'a>(listen: SocketAddr, peers: impl Iterator<Item = &'a String>, port: u16) -> Option<SocketAddr> {
    let listened = Some(listen.ip().to_canonical()).filter(|ip| !ip.is_unspecified());
    let mut peers = peers.flat_map(|peer| look_up(peer, listen).unwrap_or_default());
    let ip = listened
        .or_else(|| peers.find_map(interfaces::source_towards))
        .or_else(|| interfaces::main_address(listen.is_ipv6()))?;
    Some(SocketAddr::new(ip, port))
}

/// A warning, if the name that `node` advertises does not resolve to an address that other machines can use.
pub fn warning(config: &Config, node: u64) -> Option<String> {
    let own = OwnName::of(config, node)?;
    let name = &own.name;
    match own.look_up() {
        Err(error) => Some(format!(
            "cannot resolve the advertised name {name}: {error}; without an earlier address, the node waits for it"
        )),
        Ok(addr) if own.is_useless(addr) => Some(format!(
            "the advertised name {name} resolves to the loopback address {}, and this machine has no other; other \
             machines cannot reach the node until it has one",
            addr.ip()
        )),
        Ok(_) => None,
    }
}

/// The IP address that `node` advertises. While its name does not resolve, that is the address of the last start if the machine still has
/// it; otherwise this waits, because a new pod's name appears a moment after the pod.
pub(crate) fn own(config: &Config, node: u64, directory: &DataDirectory) -> Result<SocketAddr, DirectoryError> {
    let name = config.advertised(node);
    let Some(own) = OwnName::of(config, node) else {
        return Ok(name.socket_addr().unwrap_or(config.listen));
    };
    let last = directory.last_address();
    let mut attempts = 0_u64;
    loop {
        match own.look_up() {
            Ok(addr) => {
                if last != Some(addr) {
                    directory.keep_address(addr)?;
                }
                return Ok(addr);
            }
            Err(error) => {
                if let Some(last) = last.filter(|last| last.port() == name.port() && is_local(*last)) {
                    return Ok(last);
                }
                if attempts.is_multiple_of(30) {
                    tracing::warn!(%name, %error, "waiting for the advertised name to resolve");
                }
            }
        }
        attempts += 1;
        thread::sleep(MIN_INTERVAL);
    }
}

/// The address of a node that [names none](Config::detects_address): the one from which it reaches its gossip seeds, or that of its main
/// interface.
pub(crate) fn detect(config: &Config) -> Result<SocketAddr, ConfigError> {
    let seeds = config.gossip.seeds.iter().take(PEERS_TRIED);
    outward(config.listen, seeds, config.listen.port()).ok_or_else(|| ConfigError::Value {
        key: "advertise",
        message:
            "this machine has no address that others can reach; set the address and port that other nodes should use"
                .to_owned(),
    })
}

/// What is known of another node's name.
#[derive(Debug)]
struct Entry {
    name: String,
    addresses: Vec<SocketAddr>,
    /// When the next look-up may begin; `None` while one is queued or running.
    due: Option<Instant>,
    has_failed: bool,
}

/// Finds other nodes by their DNS names and by what they announce in gossip.
#[derive(Debug)]
pub(crate) struct Addresses {
    own_name: Option<OwnName>,
    listen: SocketAddr,
    gossip: Option<Weak<UdpGossip>>,
    entries: Mutex<BTreeMap<u64, Entry>>,
    queue: SyncSender<(u64, String)>,
    lookups: AtomicUsize,
}

impl Addresses {
    /// Starts the resolver of `node`, which advertises `addr`. Its thread ends when the result is dropped.
    pub(crate) fn start(
        config: &Config,
        (node, addr): (u64, SocketAddr),
        gossip: Option<&Arc<UdpGossip>>,
        restart: Arc<Restart>,
    ) -> io::Result<Arc<Self>> {
        let (queue, queued) = mpsc::sync_channel(MAX_QUEUED);
        let addresses = Arc::new(Self {
            own_name: OwnName::of(config, node),
            listen: config.listen,
            gossip: gossip.map(Arc::downgrade),
            entries: Mutex::default(),
            queue,
            lookups: AtomicUsize::new(0),
        });
        let others = config.cluster.nodes.iter().filter(|member| member.id != node);
        addresses.set_names(
            others
                .filter_map(|member| Some((member.id, member.addr.name()?)))
                .collect(),
        );
        let weak = Arc::downgrade(&addresses);
        thread::Builder::new().name("resolver".into()).spawn(move || {
            let mut checked = Instant::now();
            loop {
                let next = queued.recv_timeout(OWN_INTERVAL);
                let Some(addresses) = weak.upgrade() else { return };
                match next {
                    Ok((node, name)) => addresses.dispatch(node, &name),
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                if checked.elapsed() >= OWN_INTERVAL {
                    addresses.check_own(addr, &restart);
                    checked = Instant::now();
                }
            }
        })?;
        Ok(addresses)
    }

    /// Restarts the node if it advertises an address that the machine does not have, and its name has moved to one that it has. That
    /// follows a renumbering, a start while DNS still had the previous pod's address, or one before the network was up.
    fn check_own(&self, advertised: SocketAddr, restart: &Restart) {
        let is_outdated = |own: &&OwnName| !is_local(advertised) || own.is_useless(advertised);
        let Some(own) = self.own_name.as_ref().filter(is_outdated) else {
            return;
        };
        if let Ok(addr) = own.look_up()
            && is_local(addr)
            && !addr.ip().is_loopback()
        {
            tracing::warn!(name = own.name, old = %advertised, new = %addr, "this node's address has changed; restarting");
            restart.for_new_address();
        }
    }

    /// Looks a name up on a new thread, or on this one if there are too many.
    fn dispatch(self: &Arc<Self>, node: u64, name: &str) {
        let has_room = self.lookups.fetch_add(1, Ordering::Relaxed) < MAX_LOOKUPS;
        let this = Arc::clone(self);
        let copy = name.to_owned();
        let thread = thread::Builder::new().name("resolver".into());
        if !has_room || thread.spawn(move || this.refresh(node, &copy)).is_err() {
            self.refresh(node, name);
        }
    }

    fn refresh(&self, node: u64, name: &str) {
        let found = look_up(name, self.listen);
        self.lookups.fetch_sub(1, Ordering::Relaxed);
        let mut entries = self.entries();
        let Some(entry) = entries.get_mut(&node).filter(|entry| entry.name == name) else {
            return;
        };
        entry.due = Some(Instant::now() + MIN_INTERVAL);
        let had_failed = std::mem::replace(&mut entry.has_failed, found.is_err());
        match found {
            Ok(addresses) => entry.addresses = addresses,
            Err(error) => {
                // Cores wait for the lock, and the log may block.
                drop(entries);
                if !had_failed {
                    tracing::warn!(node, name, %error, "cannot resolve a peer's name");
                }
            }
        }
    }

    fn enqueue(&self, node: u64, entry: &mut Entry) {
        let is_due = entry.due.is_some_and(|due| due <= Instant::now());
        if is_due && self.queue.try_send((node, entry.name.clone())).is_ok() {
            entry.due = None;
        }
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<u64, Entry>> {
        self.entries.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

impl AddressBook for Addresses {
    fn own_name(&self) -> Option<&str> {
        self.own_name.as_ref().map(|own| own.name.as_str())
    }

    fn set_names(&self, names: BTreeMap<u64, String>) {
        let mut entries = self.entries();
        entries.retain(|node, entry| names.get(node) == Some(&entry.name));
        for (node, name) in names {
            entries.entry(node).or_insert_with(|| {
                let mut entry = Entry {
                    name,
                    addresses: Vec::new(),
                    due: Some(Instant::now()),
                    has_failed: false,
                };
                self.enqueue(node, &mut entry);
                entry
            });
        }
    }

    fn locate(&self, node: u64) -> Vec<SocketAddr> {
        let gossip = self.gossip.as_ref().and_then(Weak::upgrade);
        let mut found = Vec::from_iter(gossip.and_then(|gossip| gossip.address_of(node)));
        if let Some(entry) = self.entries().get_mut(&node) {
            self.enqueue(node, entry);
            found.extend(&entry.addresses);
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_yields_only_addresses_that_the_socket_can_reach() {
        let [v4, v6, both] = ["0.0.0.0:1", "[::1]:1", "[::]:1"].map(|listen| listen.parse::<SocketAddr>().unwrap());
        assert_eq!(
            look_up("localhost:9", v4).unwrap(),
            [SocketAddr::from(([127, 0, 0, 1], 9))]
        );
        assert!(look_up("127.0.0.1:9", v6).unwrap_err().to_string().contains("no IPv6"));
        assert!(look_up("[::1]:9", v4).unwrap_err().to_string().contains("no IPv4"));
        for name in ["127.0.0.1:9", "[::1]:9"] {
            assert_eq!(look_up(name, both).unwrap(), [name.parse::<SocketAddr>().unwrap()]);
        }
    }
}
