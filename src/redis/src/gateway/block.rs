//! `MULTI` blocks and `WATCH`. A block of one slot is one transaction whose comparisons are the watches, or a job if it has a script.
//! A block of plain reads and writes that spans slots runs key by key.

use generation_proto::txn::{Action, Compare, Relation, Step, Test};

use super::dispatch::{Dispatcher, MAX_ARGUMENTS, Progress, common_slot};
use super::job::{Item, MAX_KEYS, Watch};
use super::render::{Piece, Render, render_block};
use crate::command::{Command, Kind, Stored};
use crate::parser::Args;
use crate::plan::{Plan, is_plain};
use crate::value::Error;

const ONE_DATABASE: Error = Error::new("ERR watched keys and their transaction must be in one database");

/// The commands between `MULTI` and `EXEC`.
#[derive(Debug, Default)]
pub(super) struct Block {
    commands: Vec<Stored>,
    arguments: usize,
    bytes: usize,
    /// A command was refused, so `EXEC` will be.
    is_spoiled: bool,
}

impl Block {
    pub(super) fn size(&self) -> usize {
        self.bytes
    }

    pub(super) fn spoil(&mut self) {
        *self = Self {
            is_spoiled: true,
            ..Self::default()
        };
    }

    pub(super) fn add(&mut self, command: Command, args: Args<'_>, max_bytes: usize) -> Result<(), Error> {
        if command.spec().kind == Kind::Server && command != Command::Unwatch {
            self.spoil();
            return Err(format!("ERR Command '{}' not allowed inside a transaction", command.spec().name).into());
        }
        let stored = Stored {
            command,
            args: args.owned(),
        };
        (self.arguments, self.bytes) = (self.arguments + args.len(), self.bytes + stored.args.size());
        if self.arguments > MAX_ARGUMENTS || self.bytes > max_bytes {
            self.spoil();
            return Err(format!("ERR a transaction may have {MAX_ARGUMENTS} arguments and {max_bytes} bytes").into());
        }
        self.commands.push(stored);
        Ok(())
    }
}

impl Dispatcher<'_> {
    pub(super) fn watch(&mut self, args: Args<'_>) -> Result<Progress, Error> {
        let (client, cx) = (&mut *self.client, self.shared.context);
        let watched = client.watches.iter().map(|(key, _)| key.as_slice());
        let slot = common_slot(watched.chain(args.from(1))).ok_or(Error::CROSS_SLOT)?;
        if !client.watches.is_empty() && client.watched_database != client.database {
            return Err(ONE_DATABASE);
        }
        if client.watches.len() + args.len() - 1 > MAX_KEYS {
            return Err(format!("ERR a connection may watch {MAX_KEYS} keys").into());
        }
        let steps = args.from(1).map(|key| Ok(Step::new(cx.key(key)?, Action::Get)));
        let steps = steps.collect::<Result<Vec<_>, Error>>()?;
        let frame = self
            .shared
            .frames
            .transaction(client.database, &[], &steps, &cx.limits)?;
        // The next command may be the one that needs the versions.
        (client.watched_database, client.awaits_idle) = (client.database, true);
        Ok(self.request(frame, Render::Watch(args.from(1).map(<[u8]>::to_vec).collect()), slot))
    }

    pub(super) fn exec(&mut self) -> Result<Progress, Error> {
        let block = self.client.block.take().ok_or(Error::new("ERR EXEC without MULTI"))?;
        let watches = std::mem::take(&mut self.client.watches);
        if block.is_spoiled {
            return Err(Error::new(
                "EXECABORT Transaction discarded because of previous errors.",
            ));
        }
        if !watches.is_empty() && self.client.watched_database != self.client.database {
            return Err(ONE_DATABASE);
        }
        let progress = self.run_block(&block.commands, watches)?;
        if progress == Progress::Postponed {
            self.client.block = Some(block);
        }
        Ok(progress)
    }

    fn run_block(&mut self, commands: &[Stored], watches: Vec<Watch>) -> Result<Progress, Error> {
        let cx = self.shared.context;
        let keys = commands
            .iter()
            .flat_map(|stored| stored.command.keys(stored.args.args()));
        let slot = common_slot(watches.iter().map(|(key, _)| key.as_slice()).chain(keys));
        // `None` if a command cannot be expressed as steps.
        let plans = commands.iter().map(|stored| {
            let plan = (stored.command.spec().kind != Kind::Script)
                .then(|| Plan::new(stored.command, stored.args.args(), cx))?;
            let plan = plan.unwrap_or_else(|error| Plan::Reply(error.into()));
            (matches!(plan, Plan::Reply(_)) || plan.steps().is_some()).then_some(plan)
        });
        let is_plain = |plan: &Plan<'_>| plan.steps().is_none_or(|(steps, _)| steps.iter().all(is_plain));
        match (slot, plans.collect::<Option<Vec<_>>>()) {
            (Some(slot), Some(plans)) => self.transaction(slot, plans, &watches),
            (Some(_), None) => {
                let items = commands.iter().map(|stored| self.item(stored)).collect();
                self.job(items, Some(watches))
            }
            (None, Some(plans)) if watches.is_empty() && plans.iter().all(is_plain) => self.gather(plans, true),
            (None, _) => Err(Error::CROSS_SLOT),
        }
    }

    fn item(&mut self, stored: &Stored) -> Item {
        match stored.command.spec().kind {
            Kind::Script => {
                let script = self.script(stored.command, stored.args.args());
                script.map_or_else(Item::Failed, |script| Item::Script(stored.clone(), script))
            }
            _ => Item::Command(stored.clone()),
        }
    }

    fn transaction(&mut self, slot: u16, plans: Vec<Plan<'_>>, watches: &[Watch]) -> Result<Progress, Error> {
        let (mut steps, mut pieces) = (Vec::new(), Vec::with_capacity(plans.len()));
        for plan in plans {
            if let Some((own, shape)) = plan.steps() {
                steps.extend_from_slice(own);
                pieces.push(Piece::Steps(shape, own.len()));
            } else if let Plan::Reply(value) = plan {
                pieces.push(Piece::Value(value.into_owned()));
            }
        }
        if steps.is_empty() && watches.is_empty() {
            return Ok(self.reply(&render_block(&pieces, &[], 0)));
        }
        let unchanged = watches.iter().map(|(key, version)| Compare {
            key,
            test: Test::Version(Relation::Equal, *version),
        });
        let compares: Vec<_> = unchanged.collect();
        let frame =
            self.shared
                .frames
                .transaction(self.client.database, &compares, &steps, &self.shared.context.limits)?;
        Ok(self.request(frame, Render::Block(pieces.into()), slot))
    }
}
