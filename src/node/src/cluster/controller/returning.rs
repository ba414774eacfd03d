//! How a node of a cache that has kept its directory finds its cluster again, if every node that it knows was replaced while it was down.
//!
//! It fetches the records from a node that only gossip names. It then registers like any node that has restarted, also if it was
//! [forgotten](departures).

use std::rc::Rc;
use std::time::Instant;

use generation_env::types::peers::PeerNode;
use generation_placement::cluster::acceptance::Source;
use generation_placement::cluster::departures;

use super::Controller;

impl Controller {
    /// Fetches newer records from a node that this one does not list, in the background. Call it while gossip announces some.
    pub(super) fn pull_from_stranger(self: &Rc<Self>, now: Instant) {
        let Some(stranger) = self.stranger_ahead().filter(|_| self.stranger_pull.begin(now)) else {
            return;
        };
        let this = Rc::clone(self);
        self.group.shards.spawn(async move {
            let group = &this.group;
            if let Some(records) = this.puller.fetch_from_stranger(stranger).await
                && let Err(refusal) = group.records.offer(&records, Source::Stranger(&group.own.info))
            {
                tracing::debug!(%refusal, "refusing cluster metadata from an unlisted node");
            }
            this.stranger_pull.end();
        });
    }

    /// The unlisted node with the newest records, if this node has no lease and those are newer than its own.
    fn stranger_ahead(&self) -> Option<PeerNode> {
        let group = &self.group;
        let records = self.group.records.get();
        if group.is_leased() || !departures::are_followed(&records) {
            return None;
        }
        let is_listed = |node| node == 0 || group.views.with(|view| view.members.contains_key(&node));
        let contacts = self.survey.gossiping.contacts().into_iter();
        let ahead = contacts
            .filter(|contact| contact.is_alive && contact.records > records.version())
            .filter(|contact| contact.node != group.own.info.node && !is_listed(contact.node));
        let newest = ahead.max_by_key(|contact| contact.records)?;
        Some(newest.peer(group.own.info.cluster_id))
    }
}
