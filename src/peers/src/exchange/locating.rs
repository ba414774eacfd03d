//! Which address a node is dialled at.
//!
//! The first attempt goes to the address that worked last, or to the recorded one. After a failure, attempts rotate through every address
//! that the node may have: those of the [`AddressBook`](crate::host::AddressBook), the source of its own connections, and the recorded one.
//! A wrong address costs one attempt, because whoever answers must prove the node's identity.

use std::net::SocketAddr;

use super::connector::Connector;

impl Connector {
    /// The address for the next dial of a link. `None`: the node's name has not been resolved yet.
    pub(super) fn dial_address(&self, link_index: usize) -> Option<SocketAddr> {
        let link = &self.links[link_index];
        let node = &self.nodes[link.node];
        let Some(book) = &self.config.addresses else {
            return Some(node.addr);
        };
        let known = node.reached.unwrap_or(node.addr);
        if link.failures() == 0 && !known.ip().is_unspecified() {
            return Some(known);
        }
        let located = book.locate(node.id).into_iter();
        let mut candidates = Vec::new();
        for addr in located.chain(node.answers_at).chain([known, node.addr]) {
            if !addr.ip().is_unspecified() && !candidates.contains(&addr) {
                candidates.push(addr);
            }
        }
        let turn = (link.failures().saturating_sub(1) as usize).checked_rem(candidates.len())?;
        Some(candidates[turn])
    }

    /// The present address of a node that is listed by name.
    pub(crate) fn locate(&self, node: u64) -> Option<SocketAddr> {
        let node = self.nodes.get(node).filter(|node| node.addr.ip().is_unspecified())?;
        let located = self.config.addresses.as_ref()?.locate(node.id);
        let mut proven = node.answers_at.into_iter().chain(node.reached);
        proven.find(|addr| located.contains(addr)).or(located.first().copied())
    }
}
