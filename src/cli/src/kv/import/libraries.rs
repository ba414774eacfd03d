//! The libraries of functions of a source. They belong to no database, so every import from Redis takes all of them.

use std::time::Instant;

use generation_backup::Error;
use generation_client::Client;
use generation_commands::libraries::{Change, Libraries, Policy, Refusal};

use super::Args;
use crate::kv::output::warn;
use crate::{Exit, Failure};

/// Loads the sources that a dump has.
pub(super) fn compile(sources: &[Vec<u8>]) -> Result<Libraries, Refusal> {
    Libraries::compile(sources.iter().map(Vec::as_slice), Instant::now())
}

/// Fails because libraries cannot be stored, unless the user allows that.
pub(super) fn lose(message: &str, allows_loss: bool, json: bool) -> Result<(), Failure> {
    if allows_loss {
        warn("unsupported", message, json);
        return Ok(());
    }
    let message = format!("{message}\nWith --allow-loss the import goes on without them");
    Err(Failure::new(Exit::Rejected, message).with_code("unsupported"))
}

/// Applies the source's changes of function libraries to the cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct LibraryImporter {
    timeout: std::time::Duration,
    allows_loss: bool,
    json: bool,
}

impl LibraryImporter {
    pub(super) const fn new(args: &Args, json: bool) -> Self {
        Self {
            timeout: args.bulk.timeout,
            allows_loss: args.allow_loss,
            json,
        }
    }

    pub(super) async fn change(self, client: &Client, change: Change) -> Result<(), Failure> {
        match crate::libraries::change(client, change, self.timeout).await {
            Err(Error::Unavailable(reason)) => Err(Failure::new(Exit::Unavailable, reason)),
            Err(error) => lose(&error.to_string(), self.allows_loss, self.json),
            Ok(()) => Ok(()),
        }
    }
}

/// Stores the libraries of a source, or takes the reason why they cannot be loaded.
pub(super) async fn store(
    client: &Client,
    libraries: Result<Libraries, Refusal>,
    args: &Args,
    json: bool,
) -> Result<(), Failure> {
    let policy = if args.if_absent { Policy::Keep } else { Policy::Replace };
    match libraries {
        Ok(libraries) if libraries.is_empty() => Ok(()),
        Ok(libraries) => {
            let change = Change::Add(libraries, policy);
            LibraryImporter::new(args, json).change(client, change).await
        }
        Err(refusal) => lose(&unloadable(&refusal), args.allow_loss, json),
    }
}

pub(super) fn unloadable(refusal: &Refusal) -> String {
    format!("cannot load the source's libraries of functions: {refusal}")
}

/// Warns of each library of a source that the cluster lacks, or has with other code. Returns their number.
pub(super) async fn compare(
    client: &Client,
    libraries: Result<Libraries, Refusal>,
    args: &Args,
    json: bool,
) -> Result<u64, Failure> {
    let differs = |message: &str| warn("different_library", message, json);
    let theirs = match libraries {
        Ok(theirs) if theirs.is_empty() => return Ok(0),
        Ok(theirs) => theirs,
        Err(refusal) => {
            differs(&unloadable(&refusal));
            return Ok(1);
        }
    };
    let ours = crate::libraries::read(client, args.bulk.timeout).await?;
    let mut count = 0;
    for (name, _) in theirs.sources().filter(|one| ours.sources().all(|own| own != *one)) {
        differs(&format!("the library {name} is missing here, or has other code"));
        count += 1;
    }
    Ok(count)
}
