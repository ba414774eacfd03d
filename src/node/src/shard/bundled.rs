//! Tells the writes that another node has forwarded in one call. Their replies go back together, so none of them may
//! wait for a lock.

use std::cell::OnceCell;
use std::rc::Rc;

use generation_env::types::origin::{ChannelRef, Origin};
use generation_mutants::mutants::{Mutant, active};

/// See the module. A handle: clones share the channel.
#[derive(Debug, Clone, Default)]
pub(crate) struct Bundled(Rc<OnceCell<ChannelRef>>);

impl Bundled {
    /// The bit that the forwarder sets in the ids of such requests.
    pub(crate) const MARK: u64 = 1 << 31;

    /// Names the channel on which the forwarder executes requests.
    pub(crate) fn arrive_on(&self, channel: ChannelRef) {
        self.0.get_or_init(|| channel);
    }

    pub(crate) fn has(&self, origin: Origin) -> bool {
        matches!(origin, Origin::Channel { channel, id, .. } if self.0.get() == Some(&channel) && id & Self::MARK != 0)
            && !active(Mutant::BundleAwaitsUnit)
    }
}
