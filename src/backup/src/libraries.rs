//! The libraries of Redis functions, as a client reads and changes them, and as a backup holds them. Restores, imports
//! and exports share this.
//!
//! A manifest's section `functions` has the catalog (`generation_redis::libraries`) in base64. It is required, so that
//! an older release does not restore an application without its functions.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use generation_client::{Client, Rejected};
use generation_engine::Catalog;
use generation_redis::libraries::{Answer, Change, Libraries, Request, SLOT};

use crate::cluster::{malformed, persist};
use crate::manifest::{FUNCTIONS_SECTION, Section};
use crate::{Error, Source};

/// Reads the cluster's libraries. One that is not upgraded yet has none, and a client without a key to read or write
/// sees none.
pub async fn read(client: &Client, patience: Duration) -> Result<Libraries, Error> {
    let program = Request::Read(None).program();
    let ask = async || match client.ask_procedure((0, SLOT), &program).await {
        Err(generation_client::Error::Rejected(Rejected::InvalidArgument(_) | Rejected::PermissionDenied(_))) => {
            Ok(None)
        }
        other => other.map(Some),
    };
    match persist(patience, ask).await?.map(|body| Answer::decode(&body)) {
        None => Ok(Libraries::default()),
        Some(Some(Answer::Current(_, libraries))) => Ok(libraries),
        Some(_) => Err(malformed()),
    }
}

/// Makes a change, which must be safe to repeat. Redis listeners use it within a second.
pub async fn change(client: &Client, change: Change, patience: Duration) -> Result<(), Error> {
    let program = Request::Change(change).program();
    let failed =
        |reason: &dyn std::fmt::Display| Error::Refused(format!("cannot store the libraries of functions: {reason}"));
    let body = match persist(patience, || client.ask_procedure((0, SLOT), &program)).await {
        Err(Error::Refused(reason)) => return Err(failed(&reason)),
        other => other?,
    };
    match Answer::decode(&body).ok_or_else(malformed)? {
        Answer::Refused(refusal) => Err(failed(&refusal)),
        Answer::Done | Answer::Current(..) => Ok(()),
    }
}

/// The newer of the catalogs of two shards.
pub(crate) fn newer<'a>(one: &'a Catalog, other: &'a Catalog) -> &'a Catalog {
    std::cmp::max_by_key(one, other, |catalog| catalog.revision())
}

/// The section of a backup with this catalog, with its name.
pub(crate) fn section(catalog: &Catalog) -> Option<(String, Section)> {
    let (required, data) = (true, BASE64_STANDARD.encode(catalog.bytes()).into());
    (!catalog.bytes().is_empty()).then(|| (FUNCTIONS_SECTION.to_owned(), Section { required, data }))
}

/// The libraries that a source holds.
pub(crate) fn of_source(source: &Source) -> Result<Libraries, Error> {
    let decoded = match source {
        Source::Backup(_, manifest) => match manifest.sections.get(FUNCTIONS_SECTION) {
            None => Some(Libraries::default()),
            Some(section) => {
                let bytes = section.data.as_str().and_then(|text| BASE64_STANDARD.decode(text).ok());
                bytes.and_then(|bytes| Libraries::decode(&bytes))
            }
        },
        Source::Snapshots(directory) => {
            let catalogs = directory.snapshots.values().map(|snapshot| &snapshot.catalog);
            Libraries::decode(catalogs.reduce(newer).map_or(&[], Catalog::bytes))
        }
    };
    decoded.ok_or_else(|| Error::Corrupt {
        part: source.to_string(),
        problem: "its libraries of functions cannot be read".to_owned(),
    })
}
