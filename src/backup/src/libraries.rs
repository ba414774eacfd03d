//! The libraries of Redis functions, as a backup holds them. This crate does not read them.
//!
//! A manifest's section `functions` has the catalog (`generation_commands::libraries`) in base64. It is required, so that
//! an older release does not restore an application without its functions.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use generation_engine::Catalog;

use crate::manifest::{FUNCTIONS_SECTION, Section};
use crate::{Error, Source};

/// The newer of the catalogs of two shards.
pub(crate) fn newer<'a>(one: &'a Catalog, other: &'a Catalog) -> &'a Catalog {
    std::cmp::max_by_key(one, other, |catalog| catalog.revision())
}

/// The section of a backup with this catalog, with its name.
pub(crate) fn section(catalog: &Catalog) -> Option<(String, Section)> {
    let required = true;
    let data = BASE64_STANDARD.encode(catalog.bytes()).into();
    (!catalog.bytes().is_empty()).then(|| (FUNCTIONS_SECTION.to_owned(), Section { required, data }))
}

/// The catalog that a source holds. It is empty if that has no library.
pub(crate) fn of_source(source: &Source) -> Result<Vec<u8>, Error> {
    let decoded = match source {
        Source::Backup(_, manifest) => match manifest.sections.get(FUNCTIONS_SECTION) {
            None => Some(Vec::new()),
            Some(section) => section.data.as_str().and_then(|text| BASE64_STANDARD.decode(text).ok()),
        },
        Source::Snapshots(directory) => {
            let catalogs = directory.snapshots.values().map(|snapshot| &snapshot.catalog);
            Some(
                catalogs
                    .reduce(newer)
                    .map_or(Vec::new(), |catalog| catalog.bytes().to_vec()),
            )
        }
    };
    decoded.ok_or_else(|| Error::Corrupt {
        part: source.to_string(),
        problem: "its libraries of functions cannot be read".to_owned(),
    })
}
