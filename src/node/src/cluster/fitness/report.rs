//! What a node reports to its peers while anything is wrong, from format 6 on. Numbers are little-endian.
//!
//! ```text
//! u8 disk fault (0: none), u8 is stopping, u32 milliseconds of a journal write, { u64 node that it finds silent }
//! ```

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use generation_env::types::fitness::DiskFault;

/// The most silent nodes that a report names. The others are found by the failure detector alone.
const MAX_SILENT: usize = 256;

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) disk: Option<DiskFault>,
    pub(super) is_stopping: bool,
    pub(super) write_ms: u32,
    pub(super) silent: Vec<u64>,
}

impl Report {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(self.disk.map_or(0, |fault| fault as u8));
        out.put_u8(self.is_stopping.into());
        out.put_u32_le(self.write_ms);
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
        let (is_stopping, write_ms) = (input.try_get_u8().ok()? != 0, input.try_get_u32_le().ok()?);
        let (nodes, rest) = input.as_chunks();
        (rest.is_empty() && nodes.len() <= MAX_SILENT).then(|| Self {
            disk,
            is_stopping,
            write_ms,
            silent: nodes.iter().copied().map(u64::from_le_bytes).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_read_as_it_was_written_and_a_malformed_one_is_not() {
        for fault in [DiskFault::Slow, DiskFault::Full, DiskFault::Hung, DiskFault::Failed] {
            let report = Report {
                disk: Some(fault),
                is_stopping: true,
                write_ms: 70,
                silent: vec![3],
            };
            let bytes = report.encode();
            assert_eq!(bytes[1..], [1, 70, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
            assert_eq!(Report::decode(&bytes), Some(report));
            assert_eq!(Report::decode(&bytes[..5]), None);
            assert_eq!(Report::decode(&bytes[..13]), None);
        }
        assert_eq!(Report::decode(&[5, 0, 0, 0, 0, 0]), None);
        assert_eq!(Report::decode(&[0; 6 + 8 * (MAX_SILENT + 1)]), None);
    }
}
