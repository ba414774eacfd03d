//! The messages between the budget coordinator and the shards' leaders. None is answered, and all are repeated.
//!
//! Numbers are little-endian, and later releases may append fields.
//! ```text
//! tenure   u32 epoch, u64 term, u64 nonce
//! head     u8 1 (notice) | 2 (reports), u64 the coordinator's node, its tenure
//! notice   head, u64 the receiver's budget (0: not known),
//!          u16 count of { u16 shard, u8 1 if it can borrow, u64 limit },
//!          u16 count of { u16 shard, tenure, u64 number, u64 budget, u8 1 if it may evict },
//!          u8 1 if replicas are being moved (optional)
//! reports  head, u16 count of { u16 shard, tenure, u64 last order, u8 count of { u64 member },
//!          u64 budget, ceiling, used, pinned, waiting, largest, inflow, least and most age in ms,
//!          u8 1 can evict + 2 is evicting + 4 is unwritten },
//!          if any has protected entries: u16 count of { u64 their bytes }
//! ```

use bytes::{Buf as _, BufMut as _, Bytes};

use super::Usage;
use super::ledger::{Order, Report, Tenure, Term, Terms};

const NOTICE: u8 = 1;
const REPORTS: u8 = 2;

/// One coordinator: its node, and its tenure as the leader of the group that elects it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Ballot {
    /// Its node.
    pub node: u64,
    /// Its tenure.
    pub tenure: Tenure,
}

/// What the coordinator tells one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Notice {
    /// The node's budget, or 0 if the notice does not state it.
    pub node_bytes: u64,
    /// The terms of the shards that have a replica on the node.
    pub terms: Vec<(u16, Terms)>,
    /// The orders for the shards that the node leads.
    pub orders: Vec<Order>,
    /// Replicas are being moved, which may free budget on any node.
    pub is_rebalancing: bool,
}

/// A message, with the coordinator that it is from or for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// From the coordinator to a node.
    Notice(Ballot, Notice),
    /// From the leaders on one core to the coordinator.
    Reports(Ballot, Vec<Report>),
}

impl Message {
    /// Whether encoded bytes are for all cores of a node, rather than for its coordinator.
    pub fn is_notice(payload: &[u8]) -> bool {
        payload.first() == Some(&NOTICE)
    }

    /// Encodes the message.
    pub fn encode(&self) -> Bytes {
        let (kind, ballot) = match self {
            Self::Notice(ballot, _) => (NOTICE, ballot),
            Self::Reports(ballot, _) => (REPORTS, ballot),
        };
        let mut out = vec![kind];
        out.put_u64_le(ballot.node);
        put_tenure(&mut out, ballot.tenure);
        match self {
            Self::Notice(_, notice) => {
                out.put_u64_le(notice.node_bytes);
                put_list(&mut out, &notice.terms, |out, (shard, terms)| {
                    out.put_u16_le(*shard);
                    out.put_u8(terms.can_borrow.into());
                    out.put_u64_le(terms.limit_bytes);
                });
                put_list(&mut out, &notice.orders, |out, order| {
                    out.put_u16_le(order.shard);
                    put_tenure(out, order.tenure);
                    out.put_u64_le(order.number);
                    out.put_u64_le(order.budget_bytes);
                    out.put_u8(order.may_evict.into());
                });
                out.put_u8(notice.is_rebalancing.into());
            }
            Self::Reports(_, reports) => {
                put_list(&mut out, reports, put_report);
                if reports.iter().any(|report| report.usage.protected_bytes > 0) {
                    put_list(&mut out, reports, |out, report| {
                        out.put_u64_le(report.usage.protected_bytes);
                    });
                }
            }
        }
        out.into()
    }

    /// Decodes a message. Returns `None` if it is malformed or of a later release.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let from = &mut bytes;
        let kind = from.try_get_u8().ok()?;
        let ballot = Ballot {
            node: word(from)?,
            tenure: tenure(from)?,
        };
        match kind {
            NOTICE => {
                let notice = Notice {
                    node_bytes: word(from)?,
                    terms: list(from, terms)?,
                    orders: list(from, order)?,
                    is_rebalancing: from.try_get_u8().is_ok_and(|flag| flag != 0),
                };
                Some(Self::Notice(ballot, notice))
            }
            REPORTS => {
                let mut reports = list(from, report)?;
                for (report, bytes) in reports.iter_mut().zip(list(from, word).unwrap_or_default()) {
                    report.usage.protected_bytes = bytes;
                }
                Some(Self::Reports(ballot, reports))
            }
            _ => None,
        }
    }
}

/// A list has at most one item for each shard.
fn put_list<T>(out: &mut Vec<u8>, items: &[T], put: impl Fn(&mut Vec<u8>, &T)) {
    out.put_u16_le(items.len() as u16);
    for item in items {
        put(out, item);
    }
}

fn put_tenure(out: &mut Vec<u8>, tenure: Tenure) {
    out.put_u32_le(tenure.term.epoch);
    out.put_u64_le(tenure.term.number);
    out.put_u64_le(tenure.nonce);
}

fn put_report(out: &mut Vec<u8>, report: &Report) {
    out.put_u16_le(report.shard);
    put_tenure(out, report.tenure);
    out.put_u64_le(report.acknowledged);
    let members = report.members.iter().take(u8::MAX.into());
    out.put_u8(members.len() as u8);
    let usage = &report.usage;
    let sizes = [
        usage.budget_bytes,
        usage.ceiling_bytes,
        usage.used_bytes,
        usage.pinned_bytes,
        usage.waiting_bytes,
        usage.largest_bytes,
        usage.inflow_bytes,
        usage.least_age_ms,
        usage.most_age_ms,
    ];
    for word in members.chain(&sizes) {
        out.put_u64_le(*word);
    }
    out.put_u8(u8::from(usage.can_evict) | u8::from(usage.is_evicting) << 1 | u8::from(usage.is_unwritten) << 2);
}

fn word(from: &mut &[u8]) -> Option<u64> {
    from.try_get_u64_le().ok()
}

fn list<T>(from: &mut &[u8], item: impl Fn(&mut &[u8]) -> Option<T>) -> Option<Vec<T>> {
    (0..from.try_get_u16_le().ok()?).map(|_| item(from)).collect()
}

fn tenure(from: &mut &[u8]) -> Option<Tenure> {
    let term = Term {
        epoch: from.try_get_u32_le().ok()?,
        number: word(from)?,
    };
    word(from).map(|nonce| Tenure { term, nonce })
}

fn terms(from: &mut &[u8]) -> Option<(u16, Terms)> {
    let shard = from.try_get_u16_le().ok()?;
    let terms = Terms {
        can_borrow: from.try_get_u8().ok()? != 0,
        limit_bytes: word(from)?,
    };
    Some((shard, terms))
}

fn order(from: &mut &[u8]) -> Option<Order> {
    Some(Order {
        shard: from.try_get_u16_le().ok()?,
        tenure: tenure(from)?,
        number: word(from)?,
        budget_bytes: word(from).filter(|bytes| *bytes > 0)?,
        may_evict: from.try_get_u8().ok()? != 0,
    })
}

fn report(from: &mut &[u8]) -> Option<Report> {
    let shard = from.try_get_u16_le().ok()?;
    let tenure = tenure(from)?;
    let acknowledged = word(from)?;
    let members = (0..from.try_get_u8().ok()?)
        .map(|_| word(from))
        .collect::<Option<_>>()?;
    let mut usage = Usage {
        budget_bytes: word(from)?,
        ceiling_bytes: word(from)?,
        used_bytes: word(from)?,
        pinned_bytes: word(from)?,
        waiting_bytes: word(from)?,
        largest_bytes: word(from)?,
        inflow_bytes: word(from)?,
        least_age_ms: word(from)?,
        most_age_ms: word(from)?,
        ..Usage::default()
    };
    let flags = from.try_get_u8().ok()?;
    [usage.can_evict, usage.is_evicting, usage.is_unwritten] = [1, 2, 4].map(|bit| flags & bit != 0);
    Some(Report {
        shard,
        tenure,
        acknowledged,
        members,
        usage,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_and_truncated_ones_are_refused() {
        let tenure = Tenure {
            term: Term { epoch: 1, number: 2 },
            nonce: 3,
        };
        let ballot = Ballot { node: 4, tenure };
        let terms = Terms {
            can_borrow: true,
            limit_bytes: 5,
        };
        let order = Order {
            shard: 6,
            tenure,
            number: 7,
            budget_bytes: 8,
            may_evict: true,
        };
        let notice = Notice {
            node_bytes: 9,
            terms: vec![(10, terms)],
            orders: vec![order],
            is_rebalancing: true,
        };
        let usage = Usage {
            budget_bytes: 11,
            ceiling_bytes: 12,
            used_bytes: 13,
            pinned_bytes: 14,
            protected_bytes: 0,
            waiting_bytes: 15,
            largest_bytes: 16,
            inflow_bytes: 17,
            least_age_ms: 18,
            most_age_ms: 28,
            can_evict: false,
            is_evicting: true,
            is_unwritten: true,
        };
        let report = Report {
            shard: 19,
            tenure,
            acknowledged: 20,
            members: vec![21, 22],
            usage,
        };
        for message in [Message::Notice(ballot, notice), Message::Reports(ballot, vec![report])] {
            let bytes = message.encode();
            assert_eq!(Message::is_notice(&bytes), matches!(message, Message::Notice(..)));
            let required = bytes.len() - usize::from(Message::is_notice(&bytes));
            assert!((0..required).all(|len| Message::decode(&bytes[..len]).is_none()));
            assert!(Message::decode(&bytes[..required]).is_some());
            assert_eq!(Message::decode(&[&bytes[..], b"later"].concat()), Some(message));
        }
    }
}
