//! `CONFIG SET notify-keyspace-events`, which sets the flags of the whole cluster.
//!
//! An administrator replaces them. Anybody else only adds to them, so that no application switches off another's
//! events.

use super::{Dispatcher, Progress};
use crate::command::Word;
use crate::gateway::barrier::Barrier;
use crate::gateway::host::{Authority, refusal};
use crate::gateway::tasks::Task;
use crate::notifications::KeyspaceEvents;
use crate::parser::Args;
use crate::value::{Error, Value};

const INVALID: Error = Error::new(
    "ERR CONFIG SET failed (possibly related to argument 'notify-keyspace-events') - Invalid event class character. Use 'Ag$lshzxeKEtmdn'.",
);

const FIXED: Error = Error::new(
    "ERR CONFIG SET failed: a cluster with a fixed node list takes 'notify-keyspace-events' from `redis.notify_keyspace_events` in each \
     node's configuration file",
);

impl Dispatcher<'_> {
    /// Starts a `CONFIG` command if it sets the flags. All earlier commands are answered.
    pub(super) fn configure(&mut self, args: Args<'_>) -> Result<Option<Progress>, Error> {
        if args.len() != 4
            || Word::new(args.at(1)).as_str() != "set"
            || !args.at(2).eq_ignore_ascii_case(b"notify-keyspace-events")
        {
            return Ok(None);
        }
        let asked: KeyspaceEvents = String::from_utf8_lossy(args.at(3)).parse().map_err(|_| INVALID)?;
        let id = self.client.id;
        let current = self.shared.messages.events().current;
        let replaces = self.host.is_administrator(id);
        let flags = if replaces { asked } else { asked.union(current) };
        // The controller may have other flags already, of which this node has yet to learn.
        let asks_controller = replaces && matches!(self.host.authority(), Authority::Controller);
        if flags == current && !asks_controller {
            return Ok(Some(self.reply(&Value::OK)));
        }
        if !replaces && !self.host.may_add_events(id) {
            let action = "turn on keyspace events: that needs `write` and `watch` on every key of every database";
            return Err(refusal(&self.host.refuse(id, "ConfigSet", action)));
        }
        let setting = match self.host.authority() {
            Authority::Controller if replaces => Some(flags.to_string()),
            Authority::Controller => Some(format!("+{flags}")),
            Authority::Files => return Err(FIXED),
            Authority::Node => {
                self.host.audit(id, "ConfigSet");
                let shared_state = &self.shared.config.shared_state;
                // Another core may have set some since this one's last tick.
                let kept = shared_state.keyspace_events().filter(|_| !replaces).unwrap_or_default();
                shared_state.set_keyspace_events(flags.union(kept));
                None
            }
        };
        self.client.barrier = Barrier::Task(Box::new(Task::of_flags(flags, setting, self.shared)));
        Ok(Some(Progress::Taken))
    }
}
