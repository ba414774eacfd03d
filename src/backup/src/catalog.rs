//! The backups of a destination: listing them, choosing one, and removing them.

use std::fmt::Write as _;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use generation_client::Client;
use generation_health::BackupId;

use crate::cluster::{Shard, now_ms, shard_count};
use crate::destination::{Destination, Stored};
use crate::listed::is_postdated;
pub use crate::listed::{Listed, State};
pub use crate::retention::Retention;
use crate::{Error, Incarnation, Manifest};

/// Manifests that are read at a time.
const MANIFESTS_IN_FLIGHT: usize = 4;

/// The most incarnations that a refusal lists.
const MAX_CHOICES: usize = 20;

/// The most listings that one call takes of a destination whose backups are being removed.
const MAX_LISTINGS: usize = 4;

/// All backups of a destination, oldest first. One whose manifest cannot be read does not hide the others.
pub async fn list(destination: &dyn Destination) -> Result<Vec<Listed>, Error> {
    inspect_all(destination, destination.list().await?).await
}

/// Reads the manifests of a listing. If a backup has been removed since, a newer one may have replaced it, so it takes another listing.
async fn inspect_all(destination: &dyn Destination, mut listing: Vec<Stored>) -> Result<Vec<Listed>, Error> {
    let mut listings = 1;
    loop {
        let listed = stream::iter(listing).map(|stored| inspect(destination, stored));
        let listed: Vec<_> = listed.buffered(MANIFESTS_IN_FLIGHT).try_collect().await?;
        if listings == MAX_LISTINGS || listed.iter().all(Option::is_some) {
            return Ok(listed.into_iter().flatten().collect());
        }
        listing = destination.list().await?;
        listings += 1;
    }
}

/// `None`: it was removed meanwhile.
async fn inspect(destination: &dyn Destination, Stored { id, complete }: Stored) -> Result<Option<Listed>, Error> {
    let state = if complete {
        match Manifest::load(destination, &id).await {
            Ok(manifest) => State::Complete(manifest),
            Err(Error::NotFound(_)) => return Ok(None),
            // It is this backup's fault only if the destination still answers.
            Err(error @ Error::Unavailable(_)) => destination.list().await.map(|_| State::Unreadable(error))?,
            Err(error) => State::Unreadable(error),
        }
    } else {
        State::Incomplete
    };
    Ok(Some(Listed { id, state }))
}

/// The backup that is meant when none is named: the newest of the only incarnation, or else of the only one of `client`'s cluster.
///
/// Among several of that cluster, the running one is no safe default: after a loss, it is the one whose backups lack the data.
pub async fn choose_default(
    destination: &dyn Destination,
    client: Option<(&Client, Duration)>,
) -> Result<Manifest, Error> {
    let all = list(destination).await?;
    let incarnations = Incarnation::all(&all);
    let mut candidates: Vec<_> = incarnations.iter().collect();
    if let Some((client, timeout)) = client.filter(|_| candidates.len() > 1) {
        shard_count(client)?;
        let cluster_id = Shard::describe(client, 0, timeout).await?.cluster_id();
        let cluster = client.known_map().cluster;
        let is_own = |incarnation: &Incarnation<'_>| incarnation.is_of(&cluster, &cluster_id);
        let first = incarnations.iter().find(|incarnation| is_own(incarnation));
        candidates.retain(|other| is_own(other) || first.is_some_and(|first| first.may_replace(other)));
    }
    let chosen = match candidates[..] {
        [only] => Some(latest(only, now_ms())?.clone()),
        _ if incarnations.is_empty() => None,
        _ => return Err(ambiguous(destination, &incarnations)),
    };
    // Nobody knows whose an unreadable backup is, so it may be the one that is meant.
    for listed in all.into_iter().rev() {
        match listed.state {
            State::Complete(manifest) if Some(&manifest) == chosen.as_ref() => return Ok(manifest),
            State::Unreadable(error) => return Err(error),
            _ => {}
        }
    }
    Err(none_complete(destination))
}

/// The backup of an incarnation that has its latest data. Dates that contradict the logs are resolved only if one has yet to come.
fn latest<'a>(incarnation: &Incarnation<'a>, now_ms: u64) -> Result<&'a Manifest, Error> {
    let newest = incarnation.newest();
    match incarnation.further_than_newest() {
        None => Ok(newest),
        Some(further) if is_postdated(&newest.id, now_ms) => Ok(further),
        Some(further) => Err(Error::Usage(format!(
            "backup {} has the latest date, but backup {} has later writes: a clock was wrong, or the nodes' disks were \
             rolled back. Choose one with --id",
            newest.id, further.id
        ))),
    }
}

fn ambiguous(destination: &dyn Destination, incarnations: &[Incarnation<'_>]) -> Error {
    let mut message = format!(
        "{destination} has backups of {} clusters or incarnations; choose one with --id. The newest of each:",
        incarnations.len()
    );
    for (at, incarnation) in incarnations.iter().enumerate().rev().take(MAX_CHOICES) {
        let newest = incarnation.newest();
        let id = &newest.id;
        let cluster = newest.cluster_label();
        let entries = newest.entries();
        // Writing to a string does not fail.
        let _ = write!(
            message,
            "\n  {id}  {cluster}, incarnation {}, {entries} entries",
            at + 1
        );
    }
    Error::Usage(message + "\n`generation backup list` shows all")
}

fn none_complete(destination: &dyn Destination) -> Error {
    Error::NotFound(format!(
        "{destination} has no complete backup; check the destination, or create one"
    ))
}

/// Removes a backup unless it is protected, which it may have become since it was listed. Returns whether it did.
pub async fn remove(destination: &dyn Destination, id: &BackupId) -> Result<bool, Error> {
    if destination.protected().await?.contains(id) {
        return Ok(false);
    }
    destination.remove(id).await.map(|()| true)
}

/// The manifest of the backup `id`, or of the newest complete one. A damaged one is an error, never a reason to take an older one.
pub async fn choose(destination: &dyn Destination, id: Option<&BackupId>) -> Result<Manifest, Error> {
    let all = destination.list().await?;
    let mut complete = all.iter().filter(|stored| stored.complete);
    if let Some(chosen) = complete.rfind(|stored| id.is_none_or(|id| *id == stored.id)) {
        return Manifest::load(destination, &chosen.id).await;
    }
    Err(Error::NotFound(match id {
        Some(id) if all.iter().any(|stored| stored.id == *id) => {
            format!("backup {id} in {destination} is incomplete: it is still running, or was interrupted")
        }
        Some(id) => format!("{destination} has no backup {id}; `generation backup list` shows what it has"),
        None => return Err(none_complete(destination)),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::incarnation::tests::backup;

    #[tokio::test]
    async fn a_backup_that_replaces_a_listed_one_is_found() {
        let root = tempfile::tempdir().unwrap();
        let destination = crate::destination::open(root.path().to_str().unwrap()).unwrap();
        let [old, new] = [1, 2].map(|hour| backup(hour, "a", 1, &[1], hour).id);
        let store = async |id| {
            let upload = destination.begin(id).await.unwrap();
            upload.commit(b"{}".to_vec()).await.unwrap();
        };
        store(&old).await;
        let listing = destination.list().await.unwrap();
        store(&new).await;
        destination.remove(&old).await.unwrap();
        let listed = inspect_all(&*destination, listing).await.unwrap();
        assert_eq!(Vec::from_iter(listed.iter().map(|listed| &listed.id)), [&new]);
    }

    #[test]
    fn a_wrong_date_does_not_make_old_data_the_default() {
        let chosen = |backups: &[(u64, u64)], now_hour: u64| {
            let all: Vec<_> = backups
                .iter()
                .map(|(hour, index)| backup(*hour, "a", 1, &[1], *index))
                .collect();
            let latest = latest(&Incarnation::all(&all)[0], now_hour * 3_600_000);
            latest.ok().map(|manifest| manifest.shards[0].index)
        };
        assert_eq!(chosen(&[(1, 10), (2, 20), (25, 30)], 3), Some(30));
        assert_eq!(chosen(&[(1, 10), (2, 30), (3, 40), (25, 20)], 3), Some(40));
        assert_eq!(chosen(&[(1, 10), (2, 30), (25, 20)], 26), None);
    }
}
