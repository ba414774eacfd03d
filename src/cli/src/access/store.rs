//! Where a policy is read and changed: the cluster's controller, by compare-and-swap, or a file, under a lock.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, join_all, select, select_ok};
use generation_access::messages::{self, Current, Source, Versioned, Whoami, Written};
use generation_access::{Explanation, Kind, Policy, Question, Subject};
use generation_client::Client;
use generation_host::policy_file;
use generation_proto::access::Verb;
use generation_proto::cluster::{self, NodeInfo};
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::guard::{self, Guard};
use crate::certs::write_file;
use crate::connection::administrative;
use crate::{Exit, Failure};

/// How often a change is made again after another one came first.
const ATTEMPTS: u32 = 50;

/// How long the nodes may take to confirm a change, and how often they are asked.
const CONFIRMATION: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(25);

/// How long one node may take to read the policy before all are asked.
const HEDGE_DELAY: Duration = Duration::from_millis(250);

pub(super) enum Store {
    Cluster(Client),
    File(PathBuf),
}

/// A change that was made.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) policy: Policy,
    pub(super) version: u64,
    pub(super) changes: Vec<String>,
    /// The nodes that have not confirmed it.
    pub(super) pending: Vec<u64>,
}

impl Store {
    pub(super) async fn read(&self) -> Result<Current, Failure> {
        match self {
            Self::File(path) => {
                let policy = policy_file::load(path).map_err(|error| Failure::usage(error.to_string()))?;
                Ok(Current {
                    version: policy.fingerprint(),
                    source: Source::File,
                    has_controller: false,
                    policy,
                })
            }
            Self::Cluster(client) => match newest(client).await {
                Err(failure) if failure.exit == Exit::Unavailable => {
                    let current = ask(client, None, Verb::Enforced, &[]).await.map_err(|_| failure)?;
                    super::note("the controller does not answer; this is the last policy of one node");
                    Ok(current)
                }
                result => result.map(|(_, current)| current),
            },
        }
    }

    /// The name of the cluster, if one is changed and a node says it at once.
    pub(super) async fn cluster_name(&self) -> Option<String> {
        let Self::Cluster(client) = self else { return None };
        let body = timeout(HEDGE_DELAY * 4, client.ask_cluster(None, cluster::Verb::Describe, &[])).await;
        Some(NodeInfo::decode(&body.ok()?.ok()?)?.cluster)
    }

    pub(super) async fn whoami(&self) -> Result<Whoami, Failure> {
        match self {
            Self::Cluster(client) => ask(client, None, Verb::Whoami, &[]).await,
            Self::File(_) => Err(Failure::usage("`whoami` asks a node: leave out --file")),
        }
    }

    pub(super) async fn explain(
        &self,
        identity: &Subject,
        database: u8,
        question: &Question<'_>,
    ) -> Result<Explanation, Failure> {
        if identity.is_pattern() {
            return Err(Failure::usage(format!("{identity} is a pattern: name one identity")));
        }
        let policy = self.read().await?.policy;
        if let Self::Cluster(client) = self
            && identity.kind() == Kind::Node
            && !client
                .known_map()
                .nodes
                .iter()
                .any(|node| node.id.to_string() == identity.name())
        {
            return Ok(Explanation {
                allowed: false,
                reasons: vec![format!("{identity} is not a member of the cluster")],
            });
        }
        let mut explanation = policy.explain_in(database, question);
        let serials = policy.revoked.serials.len();
        if explanation.allowed && question.serial.is_none() && serials > 0 && identity.kind() != Kind::Token {
            let caveat =
                format!("unless its certificate is revoked by serial number ({serials} are): --serial checks that");
            explanation.reasons.push(caveat);
        }
        Ok(explanation)
    }

    /// Applies `edit` to the newest policy. It may be called more than once.
    pub(super) async fn change(&self, edit: impl Fn(&mut Policy) -> Result<(), String>) -> Result<Outcome, Failure> {
        self.change_guarded(Guard::default(), edit).await
    }

    /// As [`Store::change`], with options for the check of revoked certificates.
    pub(super) async fn change_guarded(
        &self,
        guard: Guard<'_>,
        edit: impl Fn(&mut Policy) -> Result<(), String>,
    ) -> Result<Outcome, Failure> {
        match self {
            Self::Cluster(client) => match Box::pin(change_cluster(client, guard, edit)).await {
                Err(failure) => Err(guard::explain(client, failure).await),
                changed => changed,
            },
            Self::File(path) => Box::pin(change_file(path, guard, edit)).await,
        }
    }

    /// Checks a replacement of the policy without making it, and returns its changes.
    pub(super) async fn dry_run(&self, guard: Guard<'_>, new: &Policy) -> Result<Vec<String>, Failure> {
        let old = self.read().await?.policy;
        match self {
            Self::Cluster(client) => drop(guard.check(client, &old, new).await?),
            Self::File(_) => guard.check_file(&old, new).await?,
        }
        Ok(old.changes(new))
    }

    pub(super) async fn close(self) {
        if let Self::Cluster(client) = self {
            client.close().await;
        }
    }
}

/// Replaces a policy file atomically, with the mode and the owner that it had. A new one is private, because it holds the hashes of tokens.
fn write_policy_file(path: &Path, policy: &Policy) -> Result<(), Failure> {
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let old = fs::metadata(&path).ok();
    let mode = old.as_ref().map_or(0o600, |old| old.mode() & 0o777);
    write_file(&path, policy_file::render(policy).as_bytes(), mode, true)?;
    if let Some(old) = old
        && let Err(error) = chown(&path, Some(old.uid()), Some(old.gid()))
    {
        super::note(&format!(
            "{} has a new owner ({error}); the node must be able to read it",
            path.display()
        ));
    }
    Ok(())
}

fn edited(old: &Policy, edit: impl Fn(&mut Policy) -> Result<(), String>) -> Result<Outcome, Failure> {
    let mut policy = old.clone();
    let checked = edit(&mut policy).and_then(|()| policy.validate().map_err(|error| error.0));
    checked.map_err(|message| Failure::new(Exit::Rejected, message))?;
    Ok(Outcome {
        version: policy.fingerprint(),
        changes: old.changes(&policy),
        policy,
        pending: Vec::new(),
    })
}

async fn change_file(
    path: &Path,
    guard: Guard<'_>,
    edit: impl Fn(&mut Policy) -> Result<(), String>,
) -> Result<Outcome, Failure> {
    // The file itself is replaced, so its directory is what commands can lock.
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let directory = directory.unwrap_or(Path::new("."));
    let lock = File::open(directory).and_then(|lock| lock.lock().map(|()| lock));
    let _lock = lock.map_err(|error| Failure::usage(format!("{}: {error}", directory.display())))?;
    let old = path.exists().then(|| policy_file::load(path)).transpose();
    let old = old.map_err(|error| Failure::usage(error.to_string()))?;
    let base = old.clone().unwrap_or_default();
    let outcome = edited(&base, edit)?;
    guard.check_file(&base, &outcome.policy).await?;
    if old.as_ref() != Some(&outcome.policy) {
        write_policy_file(path, &outcome.policy)?;
    }
    if old.is_none() {
        super::note(&format!(
            "created {} from the default policy; it has no effect until `access.policy_file` names it",
            path.display()
        ));
    }
    Ok(outcome)
}

async fn change_cluster(
    client: &Client,
    guard: Guard<'_>,
    edit: impl Fn(&mut Policy) -> Result<(), String>,
) -> Result<Outcome, Failure> {
    for attempt in 0..ATTEMPTS {
        let (mut node, current) = newest(client).await?;
        let outcome = edited(&current.policy, &edit)?;
        // The write names the version that was checked, so concurrent revocations cannot pass one another.
        let cut_off = guard.check(client, &current.policy, &outcome.policy).await?;
        if !cut_off.is_empty() {
            // A node that the change cuts off would not get the controller's reply.
            node = first_reader(client, &cut_off).await.map_or(node, |(other, _)| other);
        }
        let body = messages::encode(&Versioned {
            version: current.version,
            policy: outcome.policy.clone(),
        });
        let Written { stored, version } = ask(client, node, Verb::Write, &body).await.map_err(in_doubt)?;
        if stored {
            return Ok(Outcome {
                version,
                pending: pending(client, version).await,
                ..outcome
            });
        }
        sleep(POLL * attempt.min(10)).await;
    }
    Err(Failure::new(
        Exit::Unavailable,
        "other changes of the policy keep coming first; try again",
    ))
}

/// The newest policy, and the node to ask if not every node will do: one that has lost its disk or is cut off reaches no controller.
async fn newest(client: &Client) -> Result<(Option<u64>, Current), Failure> {
    let of_any = pin!(ask(client, None, Verb::Read, &[]));
    let of_all = pin!(async {
        sleep(HEDGE_DELAY).await;
        first_reader(client, &[]).await
    });
    match select(of_any, of_all).await {
        Either::Left((Err(failure), of_all)) if failure.code == "invalid_argument" => of_all.await.ok_or(failure),
        Either::Left((result, _)) => Ok((None, result?)),
        Either::Right((Some(found), _)) => Ok(found),
        Either::Right((None, of_any)) => Ok((None, of_any.await?)),
    }
}

/// The first node outside `excluded` that reads the newest policy, and that policy.
async fn first_reader(client: &Client, excluded: &[u64]) -> Option<(Option<u64>, Current)> {
    let read = async |node| ask(client, node, Verb::Read, &[]).await.map(|current| (node, current));
    let nodes = client
        .known_map()
        .nodes
        .into_iter()
        .filter(|node| !excluded.contains(&node.id));
    let reads: Vec<_> = nodes.map(|node| Box::pin(read(Some(node.id)))).collect();
    if reads.is_empty() {
        return None;
    }
    select_ok(reads).await.ok().map(|(found, _)| found)
}

/// Adds advice to the failure of a change whose reply is missing, and which may have been stored.
fn in_doubt(failure: Failure) -> Failure {
    match failure.exit {
        Exit::InDoubt => failure.in_doubt("`generation access show` says whether the change was stored"),
        _ => failure,
    }
}

/// Waits until the nodes enforce `version` or a newer one, and returns those that have not said so.
async fn pending(client: &Client, version: u64) -> Vec<u64> {
    let confirm = async |node: u64| loop {
        match ask::<Current>(client, Some(node), Verb::Enforced, &[]).await {
            Ok(current) if current.source == Source::Controller && current.version >= version => return true,
            Ok(_) => sleep(POLL).await,
            Err(_) => return false,
        }
    };
    let map = client.known_map();
    let nodes = map.nodes.iter().map(async |node| {
        let is_confirmed = timeout(CONFIRMATION, confirm(node.id)).await == Ok(true);
        (!is_confirmed).then_some(node.id)
    });
    join_all(nodes).await.into_iter().flatten().collect()
}

async fn ask<T: DeserializeOwned>(client: &Client, node: Option<u64>, verb: Verb, body: &[u8]) -> Result<T, Failure> {
    let reply = client.ask_access(node, verb, body).await.map_err(administrative)?;
    messages::decode(&reply)
        .map_err(|error| Failure::new(Exit::Rejected, format!("cannot read the node's reply: {error}")))
}
