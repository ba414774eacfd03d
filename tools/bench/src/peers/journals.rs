//! The journal files of a Generation, as the harness sees them in its directory.

use std::collections::BTreeSet;

use super::generation::files_below;
use super::{Control, Server};

/// The journals of all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Journals {
    /// The size of all segment files.
    pub bytes: u64,
    /// The size of one segment in each journal of one node.
    pub segments_of_node_bytes: u64,
}

impl Server {
    /// Its journals; `None` for a peer, or if it has none.
    pub fn journals(&self) -> Option<Journals> {
        let Control::Generation { .. } = self.control else {
            return None;
        };
        let mut bytes = 0;
        let mut segment_bytes = 0;
        let mut directories = BTreeSet::new();
        for file in files_below(self.directory.path()).ok()? {
            if file.file_name().to_string_lossy().starts_with("segment-") {
                // A surplus segment may have been removed meanwhile.
                let len = file.metadata().map_or(0, |metadata| metadata.len());
                bytes += len;
                segment_bytes = segment_bytes.max(len);
                let path = file.path();
                if !path.iter().any(|name| name == "controller") {
                    directories.insert(path.with_file_name(""));
                }
            }
        }
        let cores = directories.len().div_ceil(self.nodes.len().max(1)) as u64;
        // A cache has only the journal of its controller.
        (cores > 0).then_some(Journals {
            bytes,
            segments_of_node_bytes: segment_bytes * cores,
        })
    }
}
