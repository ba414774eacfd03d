//! `CONFIG SET notify-keyspace-events`, which sets the flags of the whole cluster.

use super::{Dispatcher, Progress};
use crate::command::Word;
use crate::gateway::barrier::Barrier;
use crate::gateway::shared::Authority;
use crate::gateway::tasks::Task;
use crate::notifications::KeyspaceEvents;
use crate::parser::Args;
use crate::value::Error;

const INVALID: Error = Error::new(
    "ERR CONFIG SET failed (possibly related to argument 'notify-keyspace-events') - Invalid event class character. Use 'Ag$lshzxeKEtmdn'.",
);

const FIXED: Error = Error::new(
    "ERR CONFIG SET failed: a cluster with a fixed node list takes 'notify-keyspace-events' from `redis.notify_keyspace_events` in each \
     node's configuration file",
);

impl Dispatcher<'_> {
    /// Starts a `CONFIG` command if it changes the flags. All earlier commands are answered.
    pub(super) fn configure(&mut self, args: Args<'_>) -> Result<Option<Progress>, Error> {
        if args.len() != 4
            || Word::new(args.at(1)).as_str() != "set"
            || !args.at(2).eq_ignore_ascii_case(b"notify-keyspace-events")
        {
            return Ok(None);
        }
        let flags: KeyspaceEvents = String::from_utf8_lossy(args.at(3)).parse().map_err(|_| INVALID)?;
        let id = self.client.id;
        if flags == self.shared.events.current {
            return Ok(None);
        }
        if !self.host.is_administrator(id) {
            let reason = self.host.refuse(
                id,
                "ConfigSet",
                "change `notify-keyspace-events`: that needs the `admin` permission",
            );
            return Err(format!("NOPERM {reason}").into());
        }
        let authority = self.host.authority();
        match authority {
            Authority::Controller => {}
            Authority::Files => return Err(FIXED),
            Authority::Node => {
                self.host.audit(id, "ConfigSet");
                self.shared.config.board.set_keyspace_events(flags);
            }
        }
        self.client.barrier = Barrier::Task(Box::new(Task::of_flags(
            flags,
            authority == Authority::Controller,
            self.shared,
        )));
        Ok(Some(Progress::Taken))
    }
}
