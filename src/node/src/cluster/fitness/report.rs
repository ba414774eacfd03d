//! What a node reports to its peers while anything is wrong. Numbers are little-endian.
//!
//! ```text
//! u8 disk fault (0: none), u8 flags, u32 milliseconds of a journal write, [links], { u64 node that it finds silent }
//! flags  1: it is stopping · 2: `links` is present
//!        4: its hung disk works again · 8: its waits for a processor are raised · 16: it is starved
//! links  u8 is lossy, u8 usual loss in percent, u8 count, { u64 node, u8 loss in percent }
//! ```
//!
//! A stuck core is reported as a hung disk, because its journal completes no write. The write time is 0 on an idle node.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use generation_env::types::fitness::DiskFault;

/// The most silent nodes that a report names. The others are found by the failure detector alone.
const MAX_SILENT: usize = 256;

/// The most lossy links that a report names. A node that has more is at fault itself.
pub(super) const MAX_LOSSES: usize = 32;

const STOPPING: u8 = 1;
const HAS_LINKS: u8 = 2;
const RECOVERING: u8 = 4;
const WAITS_FOR_CPU: u8 = 8;
const STARVED: u8 = 16;

/// A node's findings about the packets that it sends.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LinkReport {
    /// It finds its own links at fault.
    pub(super) is_lossy: bool,
    /// The lower median of its links' losses, of any cause.
    pub(super) usual_percent: u8,
    /// By peer, the loss in percent that only a fault explains.
    pub(super) losses: BTreeMap<u64, u8>,
}

impl LinkReport {
    fn encode(&self, out: &mut BytesMut) {
        out.put_slice(&[self.is_lossy.into(), self.usual_percent, self.losses.len() as u8]);
        for (node, percent) in &self.losses {
            out.put_u64_le(*node);
            out.put_u8(*percent);
        }
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let is_lossy = input.try_get_u8().ok()? != 0;
        let usual_percent = input.try_get_u8().ok()?;
        let count = input
            .try_get_u8()
            .ok()
            .filter(|count| usize::from(*count) <= MAX_LOSSES)?;
        let losses = (0..count).map(|_| input.try_get_u64_le().ok().zip(input.try_get_u8().ok()));
        Some(Self {
            is_lossy,
            usual_percent,
            losses: losses.collect::<Option<_>>()?,
        })
    }
}

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "they are the message's flags")]
pub(super) struct Report {
    pub(super) disk: Option<DiskFault>,
    pub(super) is_stopping: bool,
    pub(super) is_recovering: bool,
    pub(super) waits_for_cpu: bool,
    pub(super) is_starved: bool,
    pub(super) write_ms: u32,
    pub(super) links: LinkReport,
    pub(super) silent: Vec<u64>,
}

impl Report {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(self.disk.map_or(0, |fault| fault as u8));
        let has_links = self.links != LinkReport::default();
        let flags = [
            (self.is_stopping, STOPPING),
            (has_links, HAS_LINKS),
            (self.is_recovering, RECOVERING),
            (self.waits_for_cpu, WAITS_FOR_CPU),
            (self.is_starved, STARVED),
        ];
        out.put_u8(flags.into_iter().map(|(is_set, flag)| u8::from(is_set) * flag).sum());
        out.put_u32_le(self.write_ms);
        if has_links {
            self.links.encode(&mut out);
        }
        for node in self.silent.iter().take(MAX_SILENT) {
            out.put_u64_le(*node);
        }
        out.freeze()
    }

    pub(super) fn decode(mut input: &[u8]) -> Option<Self> {
        let disk = match input.try_get_u8().ok()? {
            0 => None,
            1 => Some(DiskFault::Slow),
            2 => Some(DiskFault::Full),
            3 => Some(DiskFault::Hung),
            4 => Some(DiskFault::Failed),
            _ => return None,
        };
        let flags = input.try_get_u8().ok()?;
        let write_ms = input.try_get_u32_le().ok()?;
        let links = if flags & HAS_LINKS == 0 {
            LinkReport::default()
        } else {
            LinkReport::decode(&mut input)?
        };
        let (nodes, rest) = input.as_chunks();
        (rest.is_empty() && nodes.len() <= MAX_SILENT).then(|| Self {
            disk,
            is_stopping: flags & STOPPING != 0,
            is_recovering: flags & RECOVERING != 0,
            waits_for_cpu: flags & WAITS_FOR_CPU != 0,
            is_starved: flags & STARVED != 0,
            links,
            write_ms,
            silent: nodes.iter().copied().map(u64::from_le_bytes).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_lie_between_the_disk_and_the_silent_nodes() {
        let links = LinkReport {
            is_lossy: true,
            usual_percent: 1,
            losses: [(2, 20)].into(),
        };
        let report = Report {
            links,
            silent: vec![3],
            ..Report::default()
        };
        let bytes = report.encode();
        assert_eq!(bytes[..19], [0, 2, 0, 0, 0, 0, 1, 1, 1, 2, 0, 0, 0, 0, 0, 0, 0, 20, 3]);
        assert_eq!(Report::decode(&bytes), Some(report));
        assert!((0..18).all(|len| Report::decode(&bytes[..len]).is_none()));
    }

    #[test]
    fn a_report_is_read_as_it_was_written_and_a_malformed_one_is_not() {
        for fault in [DiskFault::Slow, DiskFault::Full, DiskFault::Hung, DiskFault::Failed] {
            let report = Report {
                disk: Some(fault),
                is_stopping: true,
                is_recovering: true,
                waits_for_cpu: false,
                is_starved: true,
                write_ms: 70,
                links: LinkReport::default(),
                silent: vec![3],
            };
            let bytes = report.encode();
            assert_eq!(bytes[1..], [21, 70, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
            assert_eq!(Report::decode(&bytes), Some(report));
            assert_eq!(Report::decode(&bytes[..5]), None);
            assert_eq!(Report::decode(&bytes[..13]), None);
        }
        assert_eq!(Report::decode(&[5, 0, 0, 0, 0, 0]), None);
        assert_eq!(Report::decode(&[0; 6 + 8 * (MAX_SILENT + 1)]), None);
    }
}
