//! The libraries of Redis functions, as a client reads and changes them. Restores, imports and exports share this.

use std::time::Duration;

use generation_backup::{Error, malformed, persist};
use generation_client::{Client, Rejected};
use generation_commands::libraries::{Answer, Change, Libraries, Policy, Request, SLOT};

/// Reads the cluster's libraries. A client without a key to read or write sees none.
pub(crate) async fn read(client: &Client, timeout: Duration) -> Result<Libraries, Error> {
    let program = Request::Read(None).program();
    let ask = async || match client.ask_procedure((0, SLOT), &program).await {
        Err(generation_client::Error::Rejected(Rejected::PermissionDenied(_))) => Ok(None),
        other => other.map(Some),
    };
    match persist(timeout, ask).await?.map(|body| Answer::decode(&body)) {
        None => Ok(Libraries::default()),
        Some(Some(Answer::Current(_, libraries))) => Ok(libraries),
        Some(_) => Err(malformed()),
    }
}

/// Makes a change, which must be safe to repeat. Redis listeners use it within a second.
pub(crate) async fn change(client: &Client, change: Change, timeout: Duration) -> Result<(), Error> {
    let program = Request::Change(change).program();
    let failed =
        |reason: &dyn std::fmt::Display| Error::Refused(format!("cannot store the libraries of functions: {reason}"));
    let body = match persist(timeout, || client.ask_procedure((0, SLOT), &program)).await {
        Err(Error::Refused(reason)) => return Err(failed(&reason)),
        other => other?,
    };
    match Answer::decode(&body).ok_or_else(malformed)? {
        Answer::Refused(refusal) => Err(failed(&refusal)),
        Answer::Done | Answer::Current(..) => Ok(()),
    }
}

/// Adds the libraries of a backup's catalog. If it `replaces` the cluster's entries, it replaces all libraries too.
pub(crate) async fn restore(client: &Client, catalog: &[u8], replaces: bool, timeout: Duration) -> Result<(), Error> {
    let libraries = Libraries::decode(catalog).ok_or_else(|| Error::Corrupt {
        part: "the backup".to_owned(),
        problem: "its libraries of functions cannot be read".to_owned(),
    })?;
    let policy = if replaces { Policy::Flush } else { Policy::Replace };
    change(client, Change::Add(libraries, policy), timeout).await
}
