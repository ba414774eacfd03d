//! Reads the configuration again on SIGHUP. The log filter and the backup schedule are applied, both or neither. Other changes are logged
//! by key, without their values, at every reload until the node restarts.

use generation_cli::Failure;
use generation_cli::serve::{Args, Loaded, load};
use generation_host::config::Sources;
use generation_host::logging::{self, FilterHandle};
use generation_runtime::node::Node;

use super::running;

/// See the module.
pub(super) struct Reloader<'a> {
    args: &'a Args,
    filter: FilterHandle,
    at_start: &'a Sources,
    /// The configuration of the last successful reload.
    latest: Option<Sources>,
}

fn is_of_backups(key: &str) -> bool {
    key.starts_with("backup.")
}

fn is_reloadable(key: &str) -> bool {
    key == "log.filter" || is_of_backups(key)
}

impl<'a> Reloader<'a> {
    pub(super) const fn new(args: &'a Args, at_start: &'a Sources, filter: FilterHandle) -> Self {
        Self {
            args,
            filter,
            at_start,
            latest: None,
        }
    }

    /// Reloads, and logs the outcome.
    pub(super) fn reload(&mut self, node: &mut Node) {
        if let Err(Failure { message, .. }) = self.apply(node) {
            tracing::error!("configuration reload failed, keeping the current settings: {message}");
        }
    }

    fn apply(&mut self, node: &mut Node) -> Result<(), Failure> {
        if !self.at_start.is_rereadable() {
            let name = self.at_start.name().display();
            return Err(Failure::usage(format!("{name} is missing, or is not a regular file")));
        }
        let Loaded { sources, config, .. } = load(self.args)?;
        config.validate()?;
        let filter = logging::check(&config.log).map_err(Failure::usage)?;
        let mut applied = self.latest.as_ref().unwrap_or(self.at_start).changed_keys(&sources);
        applied.retain(|key| is_reloadable(key));
        if applied.iter().any(|key| is_of_backups(key)) {
            let backup = &config.backup;
            node.reschedule_backups(backup)
                .map_err(|error| running::failure(&error))?;
            for warning in backup
                .warning()
                .into_iter()
                .chain(backup.placement_warning(&config.data_dir))
            {
                tracing::warn!("{warning}");
            }
        }
        self.filter.set(filter);
        let mut waiting = self.at_start.changed_keys(&sources);
        waiting.retain(|key| !is_reloadable(key));
        if !waiting.is_empty() {
            tracing::warn!("these changed settings need a restart: {}", waiting.join(", "));
        }
        tracing::info!(applied = applied.join(", "), "configuration reloaded");
        self.latest = Some(sources);
        Ok(())
    }
}
