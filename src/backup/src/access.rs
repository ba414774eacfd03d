//! The access policy in a backup. A backup of a cluster with the default policy has none.

use std::time::Duration;

use futures_util::future::join_all;
use generation_access::Policy;
use generation_access::messages::{self, Current, Source as Origin, Versioned, Whoami, Written};
use generation_client::{Client, NotSent, Rejected};
use generation_health::revocations::Impact;
use generation_proto::access::Verb;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::cluster::{RETRY_PAUSE, malformed, persist};
use crate::manifest::{ACCESS_SECTION, Section};
use crate::{Error, Source};

/// What a restore does with the policy of a backup that has one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicyChoice {
    /// Applies it, unless the cluster has a policy of its own.
    Auto,
    /// Applies it. The cluster's revocations are kept.
    Replace,
    /// Leaves the cluster's policy as it is.
    Keep,
}

/// What a restore did with the policy, or would do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PolicyOutcome {
    /// The source has no policy, or the cluster has the same.
    #[default]
    Unchanged,
    /// The cluster has been given the source's policy.
    Applied,
    /// The cluster keeps a policy that may differ from the source's.
    Kept,
}

/// The policy that a restore is to write, and the version that it replaces.
pub(crate) struct Plan {
    pub(crate) outcome: PolicyOutcome,
    /// The tokens that become valid by it.
    pub(crate) new_tokens: Vec<String>,
    write: Option<Versioned>,
}

/// The section for a backup of `client`'s cluster.
pub(crate) async fn section(client: &Client, timeout: Duration) -> Result<Option<Section>, Error> {
    let policy = current(client, timeout).await?.policy;
    Ok((!policy.is_default()).then(|| Section {
        required: true,
        data: serde_json::json!(policy),
    }))
}

impl Source {
    /// Its access policy, unless that is the default.
    pub fn policy(&self) -> Result<Option<Policy>, Error> {
        let policy = match self {
            Self::Backup(reader, manifest) => {
                let section = manifest.sections.get(ACCESS_SECTION);
                let policy = section.map(|section| serde_json::from_value(section.data.clone()));
                policy.transpose().map_err(|error| {
                    Error::Usage(format!(
                        "cannot read the access policy in {} ({error}): use the release that wrote it, or a newer one",
                        reader.part(None)
                    ))
                })?
            }
            Self::Snapshots(directory) => directory.policy()?,
        };
        Ok(policy.filter(|policy| !policy.is_default()))
    }
}

impl Plan {
    /// Decides, and changes nothing.
    pub(crate) async fn new(
        client: &Client,
        source: &Source,
        choice: PolicyChoice,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let nothing = |outcome| {
            Ok(Self {
                outcome,
                new_tokens: Vec::new(),
                write: None,
            })
        };
        let mut policy = match source.policy() {
            Ok(None) => return nothing(PolicyOutcome::Unchanged),
            _ if choice == PolicyChoice::Keep => return nothing(PolicyOutcome::Kept),
            Ok(Some(policy)) => policy,
            Err(error) => return Err(error),
        };
        let refused = |problem: &str| {
            Error::Refused(format!(
                "{source} has an access policy, but {problem}; or pass --policy keep to restore the entries without it"
            ))
        };
        let current = current(client, timeout).await?;
        policy
            .revoked
            .names
            .extend(current.policy.revoked.names.iter().cloned());
        policy
            .revoked
            .serials
            .extend(current.policy.revoked.serials.iter().cloned());
        if policy == current.policy {
            return nothing(PolicyOutcome::Unchanged);
        }
        if choice == PolicyChoice::Auto && !current.policy.is_default() {
            return nothing(PolicyOutcome::Kept);
        }
        if !current.has_controller {
            return Err(refused(
                "this cluster's policy is a file: write the output of `generation backup policy` to every node's `access.policy_file`",
            ));
        }
        let Whoami { identity, .. } = ask(client, Verb::Whoami, &[], timeout).await?;
        if !policy.is_administrator(&identity, None) {
            return Err(refused(&format!(
                "it would lock out {identity}: restore as one of its administrators"
            )));
        }
        let impact = Impact::of(client, &current.policy, &policy).await;
        if let Some(objection) = impact
            .map_err(|error| Error::Unavailable(error.to_string()))?
            .objection()
        {
            return Err(refused(&format!("{objection}renew those certificates first")));
        }
        let version = current.version;
        let new_tokens = policy
            .tokens
            .iter()
            .filter(|(_, token)| current.policy.token(&token.sha256).is_none());
        Ok(Self {
            new_tokens: new_tokens.map(|(name, _)| name.to_string()).collect(),
            outcome: PolicyOutcome::Applied,
            write: Some(Versioned { version, policy }),
        })
    }

    /// Stores the policy, and waits until the nodes that answer enforce it. No entry may be written before.
    pub(crate) async fn apply(&self, client: &Client, timeout: Duration) -> Result<(), Error> {
        let Some(write) = &self.write else { return Ok(()) };
        let Written { stored, version } = ask(client, Verb::Write, &messages::encode(write), timeout).await?;
        if !stored {
            return Err(Error::Unavailable(
                "the cluster's access policy has just been changed: try again".to_owned(),
            ));
        }
        let start = Instant::now();
        let is_behind = |current: &Current| rank(current) < (2, version);
        while enforced(client).await.iter().flatten().any(is_behind) {
            if start.elapsed() >= timeout {
                let message = "a node does not take over the backup's access policy; see `generation status`";
                return Err(Error::Unavailable(message.to_owned()));
            }
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }
}

/// The newest policy.
async fn current(client: &Client, timeout: Duration) -> Result<Current, Error> {
    if let Ok(body) = client.ask_access(None, Verb::Read, &[]).await {
        return decode(&body);
    }
    // The controller has no quorum, or the node that was asked has lost its disk.
    persist(timeout, async || {
        let answers = enforced(client).await.into_iter();
        // Every policy ranks above every error.
        let newest = answers.max_by_key(|answer| answer.as_ref().ok().map(rank));
        newest.unwrap_or_else(|| Err(NotSent::Timeout { after: timeout }.into()))
    })
    .await
}

/// The policy that each node enforces.
async fn enforced(client: &Client) -> Vec<Result<Current, generation_client::Error>> {
    let map = client.known_map();
    let answers = map.nodes.iter().map(async |node| {
        let body = client.ask_access(Some(node.id), Verb::Enforced, &[]).await?;
        messages::decode(&body).map_err(|error| Rejected::InvalidArgument(error.0).into())
    });
    join_all(answers).await
}

/// Orders the nodes' policies by how new they are.
fn rank(current: &Current) -> (u8, u64) {
    match current.source {
        Origin::Default => (0, 0),
        Origin::File => (1, 0),
        Origin::Controller => (2, current.version),
    }
}

async fn ask<T: DeserializeOwned>(client: &Client, verb: Verb, body: &[u8], timeout: Duration) -> Result<T, Error> {
    decode(&persist(timeout, || client.ask_access(None, verb, body)).await?)
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    messages::decode(body).map_err(|_| malformed())
}
