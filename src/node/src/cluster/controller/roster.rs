//! The other nodes of the cluster and of the controller, by the newest view.

use generation_env::types::view::Views;

/// See the module.
#[derive(Debug, Clone)]
pub(super) struct Roster {
    own: u64,
    views: Views,
}

impl Roster {
    pub(super) const fn new(own: u64, views: Views) -> Self {
        Self { own, views }
    }

    /// The other nodes, ascending.
    pub(super) fn others(&self) -> Vec<u64> {
        self.views
            .with(|view| view.members.keys().copied().filter(|node| *node != self.own).collect())
    }

    pub(super) fn others_in_controller(&self) -> Vec<u64> {
        self.views.with(|view| {
            view.controller
                .iter()
                .copied()
                .filter(|node| *node != self.own)
                .collect()
        })
    }
}
