//! Changes a database's settings, and waits until the cluster applies them.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use generation_client::{Client, Error, NotSent};
use generation_engine::DATABASES;
use generation_engine::databases::{Database, KeyPatterns, KeyRole, Setting};
use generation_placement::cluster::databases::{ASK_ALL, setting_name};
use generation_proto::cluster::{Verb, encode_setting};
use generation_proto::keyspace::{KeyCount, KeyCounts};
use tokio::time::{Instant, sleep, timeout};

use super::{Listed, Report};
use crate::cluster::most_quota_parts;

/// How often the nodes are asked whether they have a change.
const POLL: Duration = Duration::from_millis(50);

/// The longest wait for one node of a cluster that may have lost it.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a database does not have the settings.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    /// Nothing was changed.
    #[error("{0}")]
    Refused(String),
    /// A change of placement was refused because of the database's keys, and nothing was changed.
    #[error(
        "database {number} has keys{}, and its placement changes only while it is empty",
        if *.is_certain { "" } else { " (unless a shard did not answer: see `generation status`)" }
    )]
    NotEmpty {
        /// The database.
        number: u8,
        /// Whether the keys were counted. The controller's refusal does not tell keys from a silent shard.
        is_certain: bool,
    },
    /// A request failed, and nothing was changed.
    #[error(transparent)]
    Failed(Error),
    /// Some of the settings may have been changed.
    #[error("{0}")]
    InDoubt(String),
}

/// Gives a database these settings. It returns when every node that answers and every shard applies them.
///
/// A change of placement can be refused by the shards, so it goes first. Only a quota that the new placement needs precedes it.
pub async fn change(
    client: &Client,
    number: u8,
    settings: &[Setting],
    timeout: Duration,
) -> Result<Listed, ChangeError> {
    let deadline = Instant::now() + timeout;
    let parts = most_quota_parts(client);
    let before = Report::take(client)
        .await
        .map_err(ChangeError::Failed)?
        .database(number);
    let wanted = settings.iter().copied().fold(before.settings, Database::with);
    wanted.check_quota(parts).map_err(ChangeError::Refused)?;
    let is_moving = wanted.is_unsharded != before.settings.is_unsharded;
    if is_moving && !is_empty(client, number, deadline).await.map_err(ChangeError::Failed)? {
        return Err(ChangeError::NotEmpty {
            number,
            is_certain: true,
        });
    }
    let is_too_small = before
        .settings
        .with(Setting::Unsharded(wanted.is_unsharded))
        .check_quota(parts)
        .is_err();
    let mut settings = settings.to_vec();
    settings.sort_by_key(|setting| match setting {
        Setting::Quota(_) if is_too_small => 0,
        Setting::Unsharded(_) => 1,
        _ => 2,
    });
    let mut has_changed = false;
    for setting in settings {
        let revision = Report::take(client)
            .await
            .map(|report| report.database(number).settings.revision);
        let step = async {
            let revision = revision.map_err(ChangeError::Failed)?;
            send(client, number, setting.text()).await?;
            applied(client, (number, setting), revision, deadline).await
        };
        match step.await {
            Ok(()) => has_changed |= !before.settings.settings().contains(&setting),
            Err(error) if has_changed => return Err(ChangeError::InDoubt(error.to_string())),
            Err(error) => return Err(error),
        }
    }
    // The client routes by the new placement from here on. Without this, it would find out by itself.
    let _ = client.map().await;
    let after = Report::take(client).await;
    Ok(after.map_or(
        Listed {
            settings: wanted,
            ..before
        },
        |report| report.database(number),
    ))
}

/// Gives every database these settings, side by side. It returns when every node that answers and every shard applies them.
///
/// It is meant for a cluster that has just been formed, so it repeats what fails. It can be repeated itself.
pub async fn change_all(client: &Client, settings: &[Setting], timeout: Duration) -> Result<(), ChangeError> {
    let deadline = Instant::now() + timeout;
    loop {
        let obstacle = match advance_all(client, settings).await {
            Ok(None) => return Ok(()),
            Ok(Some(laggard)) => laggard,
            Err(refusal @ ChangeError::NotEmpty { .. }) => return Err(refusal),
            Err(error) => error.to_string(),
        };
        if Instant::now() >= deadline {
            return Err(ChangeError::InDoubt(format!(
                "not all databases have their settings yet: {obstacle}"
            )));
        }
        sleep(POLL).await;
    }
}

/// Sends the settings that the databases lack. Returns what is not applied yet, if anything.
async fn advance_all(client: &Client, settings: &[Setting]) -> Result<Option<String>, ChangeError> {
    let report = Report::take(client).await.map_err(ChangeError::Failed)?;
    let shards = client.known_map().shards.len() as u16;
    let mut lacking = Vec::new();
    let mut pending = None;
    for number in 0..DATABASES {
        let Listed {
            settings: now, keys, ..
        } = report.database(number);
        let missing = settings.iter().filter(|setting| !now.settings().contains(setting));
        for &setting in missing.filter(|_| !now.is_changing) {
            if matches!(setting, Setting::Unsharded(_)) && keys > 0 {
                if !has_live_key(client, number).await {
                    return Ok(Some(format!("the expired keys of database {number} are not removed")));
                }
                return Err(ChangeError::NotEmpty {
                    number,
                    is_certain: true,
                });
            }
            lacking.push((number, setting));
        }
        let laggard = report.laggard(number, shards);
        let laggard = laggard.or_else(|| now.is_changing.then(|| "a shard".to_owned()));
        pending = pending.or(laggard.map(|laggard| format!("{laggard} does not apply those of database {number}")));
    }
    for &(number, setting) in &lacking {
        send(client, number, setting.text()).await?;
    }
    let sent = lacking
        .first()
        .map(|(number, _)| format!("those of database {number} are not recorded"));
    Ok(pending.or(sent))
}

/// Gives a database's workers these key patterns. It returns when every node that answers has them.
pub async fn change_worker_keys(
    client: &Client,
    number: u8,
    (role, patterns): (KeyRole, &KeyPatterns),
    timeout: Duration,
) -> Result<(), ChangeError> {
    let deadline = Instant::now() + timeout;
    let name = role.name();
    send(client, number, (name, patterns.text())).await?;
    let mut laggard = "the cluster".to_owned();
    while Instant::now() < deadline {
        match Report::take(client)
            .await
            .map(|report| report.node_without(number, role, patterns))
        {
            Ok(None) => return Ok(()),
            Ok(Some(node)) => laggard = format!("node {node}"),
            Err(_) => {}
        }
        sleep(POLL).await;
    }
    Err(ChangeError::InDoubt(format!(
        "the {name} of database {number} are recorded, but {laggard} does not apply them yet"
    )))
}

/// Makes a database followed, or ends that, also without a controller. It returns when every shard applies the change.
pub async fn set_followed(
    client: &Client,
    number: u8,
    is_followed: bool,
    timeout: Duration,
) -> Result<(), ChangeError> {
    let deadline = Instant::now() + timeout;
    let setting = Setting::Followed(is_followed);
    let has_controller = send(client, number, setting.text()).await? != ASK_ALL;
    while Instant::now() < deadline {
        if !has_controller {
            // Each request holds for one revision, and only the leader of shard 0 acts on it.
            send_to_all(client, number, setting).await?;
        }
        if let Ok(report) = Report::take_within(client, Some(NODE_TIMEOUT)).await
            && report.database(number).settings.is_followed == is_followed
            && report.laggard(number, client.known_map().shards.len() as u16).is_none()
        {
            return Ok(());
        }
        sleep(POLL).await;
    }
    Err(ChangeError::InDoubt(format!(
        "not every shard has confirmed that database {number} is {}followed: see `generation status`",
        if is_followed { "" } else { "no longer " }
    )))
}

/// Asks every node of a cluster without a controller. Only a refusal is an error.
async fn send_to_all(client: &Client, number: u8, setting: Setting) -> Result<(), ChangeError> {
    let body = request(number, &setting.text());
    let map = client.known_map();
    let answers = map
        .nodes
        .iter()
        .map(|node| timeout(NODE_TIMEOUT, client.ask_cluster(Some(node.id), Verb::Configure, &body)));
    let mut errors = join_all(answers)
        .await
        .into_iter()
        .filter_map(|answer| answer.ok()?.err());
    errors
        .find(|error| matches!(error, Error::Rejected(_)))
        .map_or(Ok(()), |error| Err(ChangeError::Failed(error)))
}

fn request(number: u8, (name, value): &(&str, String)) -> BytesMut {
    let mut body = BytesMut::new();
    encode_setting(&setting_name(number, name), value, &mut body);
    body
}

/// Whether a database has no keys. If all that it has have expired, it waits until the shards have removed them, or until the deadline.
async fn is_empty(client: &Client, number: u8, deadline: Instant) -> Result<bool, Error> {
    let mut count = count_keys(client, number).await?;
    if count.keys > count.expiring || (count.keys > 0 && has_live_key(client, number).await) {
        return Ok(false);
    }
    while count.keys > 0 && count.keys == count.expiring && Instant::now() < deadline {
        sleep(POLL).await;
        count = count_keys(client, number).await?;
    }
    Ok(count.keys == 0)
}

/// Whether a database has a key that has not expired, or cannot be listed.
async fn has_live_key(client: &Client, number: u8) -> bool {
    let scan = client.keys().database(number).page_size(1);
    let mut cursor = Some(scan.first());
    while let Some(at) = cursor {
        match scan.page(at).await {
            Ok(page) if page.entries.is_empty() => cursor = page.next,
            _ => return true,
        }
    }
    false
}

/// Counts a database's keys, with those that have expired and are not removed yet.
async fn count_keys(client: &Client, number: u8) -> Result<KeyCount, Error> {
    let mut total = KeyCount::default();
    // A reply can show that its shard was split.
    for shard in (0..=u16::MAX).take_while(|shard| usize::from(*shard) < client.known_map().shards.len()) {
        let count = generation_proto::Operation::Count {
            shard,
            databases: 1 << number,
        };
        let (meta, body) = client
            .ask_shard(shard, count, generation_proto::RequestOptions::default())
            .await?;
        client.catch_up_with(&meta).await?;
        let count = KeyCounts::decode(&body).unwrap_or_default().0[usize::from(number)];
        total.keys += count.keys;
        total.expiring += count.expiring;
    }
    Ok(total)
}

async fn send(client: &Client, number: u8, setting: (&str, String)) -> Result<Bytes, ChangeError> {
    let name = setting.0;
    let body = request(number, &setting);
    match client.ask_cluster(None, Verb::Configure, &body).await {
        Ok(reply) => Ok(reply),
        Err(Error::InDoubt(_) | Error::NotSent(NotSent::NoQuorum { .. } | NotSent::DiskFailed { .. })) => {
            Err(ChangeError::InDoubt(format!(
                "the controller did not confirm the {name} of database {number}"
            )))
        }
        Err(error) => Err(ChangeError::Failed(error)),
    }
}

/// Waits for a setting that was recorded after the revision `before`.
async fn applied(
    client: &Client,
    (number, setting): (u8, Setting),
    before: u64,
    deadline: Instant,
) -> Result<(), ChangeError> {
    let shards = client.known_map().shards.len() as u16;
    let mut laggard = "the cluster".to_owned();
    while Instant::now() < deadline {
        if let Ok(report) = Report::take(client).await {
            let now = report.database(number).settings;
            let is_set = now.settings().contains(&setting);
            match report.laggard(number, shards) {
                _ if now.is_changing => {}
                None if is_set => return Ok(()),
                Some(behind) if is_set => laggard = behind,
                _ if now.revision > before && matches!(setting, Setting::Unsharded(_)) => {
                    return Err(ChangeError::NotEmpty {
                        number,
                        is_certain: false,
                    });
                }
                _ => {}
            }
        }
        sleep(POLL).await;
    }
    Err(ChangeError::InDoubt(format!(
        "the {} of database {number} is recorded, but {laggard} does not apply it yet",
        setting.text().0
    )))
}
