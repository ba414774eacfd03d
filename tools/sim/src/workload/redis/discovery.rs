//! How Sentinel and cluster clients find their node: they ask any node, and go where it or a `MOVED` says.

use std::net::{IpAddr, SocketAddr};

use generation_proto::limits::SLOTS;

use crate::network::Host;
use crate::ports::Port;
use crate::resp::Resp;
use crate::world::{host_of, node_addr};

/// The question that a new connection to `port` asks first, if it is one for discovery.
pub(super) const fn question(port: Port) -> Option<&'static [&'static str]> {
    match port {
        Port::Standalone => None,
        Port::Cluster => Some(&["CLUSTER", "SLOTS"]),
        Port::Sentinel => Some(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "db0"]),
    }
}

/// The listener that the answer to a [`question`] names, for `slot`. `None`: the node could name none.
///
/// # Panics
/// If it names no listener of a node, or its ranges do not cover every slot once.
pub(super) fn answer(reply: &Resp, slot: u16) -> Option<(usize, Port)> {
    let items = match reply {
        Resp::Array(items) => items,
        Resp::Null | Resp::Error(_) => return None,
        _ => panic!("discovery was answered {reply:?}"),
    };
    if let [Resp::BulkString(host), Resp::BulkString(port)] = &items[..] {
        return Some(listener(&text(host), &text(port)));
    }
    let mut ranges: Vec<_> = items.iter().map(range).collect();
    ranges.sort_unstable_by_key(|(first, ..)| *first);
    let follow = |next: i64, (first, last, _): &(i64, i64, _)| (*first == next).then_some(last + 1);
    assert_eq!(ranges.iter().try_fold(0, follow), Some(SLOTS.into()), "{ranges:?}");
    let owner = ranges.into_iter().find(|(_, last, _)| *last >= slot.into());
    owner.map(|(.., master)| master)
}

/// The listener that a `MOVED` names.
pub(super) fn moved(reply: &Resp) -> Option<(usize, Port)> {
    let Resp::Error(error) = reply else { return None };
    let (_, address) = error.strip_prefix("MOVED ")?.split_once(' ')?;
    let (host, port) = address.rsplit_once(':')?;
    Some(listener(host, port))
}

/// An item of `CLUSTER SLOTS`: the first slot, the last one, and their master.
fn range(item: &Resp) -> (i64, i64, (usize, Port)) {
    if let Resp::Array(fields) = item
        && let [Resp::Integer(first), Resp::Integer(last), Resp::Array(master), ..] = &fields[..]
        && let [Resp::BulkString(host), Resp::Integer(port), ..] = &master[..]
    {
        return (*first, *last, listener(&text(host), &port.to_string()));
    }
    panic!("no range of slots: {item:?}")
}

fn listener(host: &str, port: &str) -> (usize, Port) {
    let found = || {
        let ip: IpAddr = host.parse().ok()?;
        let number: u16 = port.parse().ok()?;
        let port = Port::ALL.into_iter().find(|port| port.number() == number)?;
        match host_of(SocketAddr::new(ip, node_addr(0).port()))? {
            Host::Node(node) => Some((node, port)),
            Host::Client(_) => None,
        }
    };
    found().unwrap_or_else(|| panic!("{host}:{port} is no listener of a node"))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
