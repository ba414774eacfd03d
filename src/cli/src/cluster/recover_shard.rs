//! `generation cluster recover-shard`: the way back for shards that have lost their majority for good, while the controller has its own.
//!
//! The command finds the surviving replicas in the nodes' counters, and names the most advanced one to the controller, which decides
//! whether the shard is lost. No log changes while a shard has no leader, so the counters are still right then.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::BytesMut;
use generation_client::Client;
use generation_health::survey::{self as health, Group};
use generation_placement::cluster::remains::{Remnant, most_advanced};
use generation_proto::cluster::{ShardSources, Verb, decode_shards, encode_shards};
use serde_json::{Value, json};

use super::change::{self, unfinished, unfinished_if};
use super::detection::{self, Detection};
use super::recover::wait_for_shards;
use super::show::unreadable;
use super::{Connection, Exit, Failure, Globals, View, block_on, done, wait_until};

/// How long `--all` waits for the shards that it skipped to elect a leader.
const ELECTION: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation cluster recover-shard --all --dry-run    # show what would be kept and lost\n  \
    generation cluster recover-shard --all --wait 10m\n  \
    generation cluster recover-shard 5 9\n\n\
    Each shard restarts from its most advanced surviving replica, or empty if it has none. Writes that this replica had not \
    received are lost, even if they were acknowledged. A shard recovers automatically once a quorum of its nodes is back \
    with their data, so start those nodes first. With `durability = \"memory\"` nothing is persisted, so a shard is lost \
    when a majority of its nodes restart at once.\n\n\
    The command is rejected for shards that have a leader, had one very recently, or had replicas on nodes that are \
    unreachable. With --all those shards are skipped, and the exit code is 6 if they remain without a leader, or 1 if no shard \
    could be recovered. New versions are higher than any that the lost shard issued.\n\n\
    If the controller has lost its majority too, use `generation cluster recover`.")]
pub(super) struct RecoverShard {
    #[command(flatten)]
    connection: Connection,
    /// The shards to recover.
    #[arg(required_unless_present = "all", conflicts_with = "all", value_name = "SHARD")]
    shards: Vec<u16>,
    /// Recover all shards that have lost quorum.
    #[arg(long)]
    all: bool,
    /// Discard the surviving replicas, and restart the shards empty. Use it where outdated entries are worse than none.
    #[arg(long)]
    empty: bool,
    /// Only print which replica each shard would restart from.
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Maximum time to wait until the shards are available; 0s does not wait. Up to 30 s of it are for shards without a leader to count
    /// as lost.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = humantime::parse_duration)]
    wait: Duration,
}

/// By shard, the replica that it restarts from.
type Sources = BTreeMap<u16, Option<Remnant>>;

/// What a recovery would do at present.
struct Plan {
    sources: Sources,
    /// Why the first shard is left out whose replicas cannot all be compared.
    left_out: Option<Failure>,
    /// Whether every shard in `sources` is without a leader.
    is_leaderless: bool,
}

impl RecoverShard {
    pub(super) fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        if self.dry_run {
            return self.preview(globals);
        }
        let (recovered, skipped) = block_on(async {
            let client = self.connection.connect().await?;
            let detection = Detection::begin(self.wait);
            let mut recovered = Sources::new();
            let result = self.recover(globals, &client, &detection, &mut recovered).await;
            // The shards that it has failed for are reported as skipped.
            if let Err(failure) = result
                && (recovered.is_empty() || failure.exit == Exit::InDoubt)
            {
                return Err(unfinished_if(!recovered.is_empty(), failure));
            }
            let shards: Vec<u16> = recovered.keys().copied().collect();
            wait_for_shards(globals, &client, detection.left(), &shards).await?;
            let others = |view: &View| -> Vec<u64> {
                let others = view.leaderless().filter(|shard| !shards.contains(shard));
                others.map(u64::from).collect()
            };
            let mut skipped = Vec::new();
            if self.all
                && !shards.is_empty()
                && wait_until(&client, ELECTION, |view| others(view).is_empty())
                    .await
                    .is_err()
            {
                skipped = others(&View::of(&client).await.map_err(unfinished)?);
            }
            client.close().await;
            Ok((recovered, skipped))
        })?;
        let json = json!({ "recovered": recovered.keys().collect::<Vec<_>>(), "sources": to_json(&recovered) });
        let exit = done(globals, &json, &describe(&recovered, "restarted"))?;
        if skipped.is_empty() {
            return Ok(exit);
        }
        let message = format!("skipped {}, which may still get a leader", health::shards(skipped));
        Err(Failure::new(Exit::InDoubt, message).in_doubt("try again to recover what is lost, or to see the reason"))
    }

    fn preview(&self, globals: &Globals) -> Result<Exit, Failure> {
        let plan = block_on(async {
            let client = self.connection.connect().await?;
            let view = View::of(&client).await;
            client.close().await;
            let view = view?;
            self.check_named(&view)?;
            Ok(self.plan(&view, &Sources::new()))
        })?;
        if plan.sources.is_empty()
            && let Some(failure) = plan.left_out
        {
            return Err(failure);
        }
        let json = json!({ "dry_run": true, "sources": to_json(&plan.sources) });
        let exit = done(globals, &json, &describe(&plan.sources, "would restart"))?;
        plan.left_out.map_or(Ok(exit), Err)
    }

    /// Refuses a named shard that does not exist or has a leader, as the controller would.
    fn check_named(&self, view: &View) -> Result<(), Failure> {
        let count = view.records().shard_count();
        let leaderless: Vec<u16> = view.leaderless().collect();
        let message = match self.shards.iter().find(|shard| !leaderless.contains(shard)) {
            None => return Ok(()),
            Some(shard) if *shard >= count => {
                format!("there is no shard {shard}: the cluster has {count}, numbered from 0")
            }
            Some(shard) => format!("shard {shard} has a leader, and needs no recovery"),
        };
        Err(Failure::new(Exit::Rejected, message))
    }

    /// Asks the controller until no shard is left that will count as lost in a moment. Adds those that it restarts to `recovered`.
    async fn recover(
        &self,
        globals: &Globals,
        client: &Client,
        detection: &Detection,
        recovered: &mut Sources,
    ) -> Result<(), Failure> {
        let mut announced = Sources::new();
        loop {
            let plan = self.plan(&View::of(client).await?, recovered);
            match plan.left_out {
                Some(failure) if !self.all || plan.sources.is_empty() => return Err(failure),
                _ if plan.sources.is_empty() => return Ok(()),
                _ => {}
            }
            let mut new_sources = plan.sources.clone();
            new_sources.retain(|shard, source| announced.insert(*shard, *source) != Some(*source));
            if plan.is_leaderless && !new_sources.is_empty() && !globals.json {
                eprintln!("{}", describe(&new_sources, "will restart"));
            }
            match self.send(client, &plan.sources).await {
                Ok(shards) => {
                    let with_source = |shard| (shard, plan.sources.get(&shard).copied().flatten());
                    recovered.extend(shards.into_iter().map(with_source));
                }
                Err(failure) if plan.is_leaderless => {
                    detection
                        .wait_out(failure, &[detection::MAY_ELECT, detection::LED])
                        .await?;
                    continue;
                }
                Err(failure) => return Err(failure),
            }
            if plan.sources.keys().all(|shard| recovered.contains_key(shard)) || !detection.pause().await {
                return Ok(());
            }
        }
    }

    /// Plans for the shards that are named, or have no leader, apart from those that are `recovered`.
    fn plan(&self, view: &View, recovered: &Sources) -> Plan {
        let survey = view.survey();
        let records = view.records();
        let leaderless: Vec<u16> = view.leaderless().collect();
        let shards = if self.all { &leaderless } else { &self.shards };
        let mut plan = Plan {
            sources: Sources::new(),
            left_out: None,
            is_leaderless: shards.iter().all(|shard| leaderless.contains(shard)),
        };
        for &shard in shards.iter().filter(|shard| !recovered.contains_key(shard)) {
            let targets = records.shard(shard).into_iter().flat_map(|record| &record.targets);
            // A node that is being removed is given up, unless it runs.
            let may_have_replica =
                |node: &u64| survey.is_up(*node) || records.node(*node).is_some_and(|node| node.state.keeps_replicas());
            let silent = targets.copied().filter(|node| !survey.responds(*node));
            let silent: Vec<u64> = silent.filter(may_have_replica).collect();
            if !silent.is_empty() && !self.empty && leaderless.contains(&shard) {
                let message = format!(
                    "shard {shard} may have replicas on {}, from which there is no answer, and will recover by itself if they \
                     return: start them first, or decommission any that are permanently lost",
                    health::nodes(silent)
                );
                plan.left_out.get_or_insert(Failure::new(Exit::Rejected, message));
                continue;
            }
            let group = Group::Shard(shard.into());
            if let Some(node) = survey
                .nodes()
                .find(|node| survey.of_group(*node, group, "seeding") == Some(1))
            {
                let message =
                    format!("shard {shard} is already restarting from its replica on node {node}; wait for that");
                plan.left_out.get_or_insert(Failure::new(Exit::Unavailable, message));
                continue;
            }
            let remnant = |node| Remnant::of(node, |name| survey.of_group(node, group, name));
            let remnants: Vec<Remnant> = survey.nodes().filter_map(remnant).collect();
            plan.sources
                .insert(shard, most_advanced(&remnants).filter(|_| !self.empty));
        }
        plan
    }

    /// Returns the shards that the controller restarts.
    async fn send(&self, client: &Client, sources: &Sources) -> Result<Vec<u16>, Failure> {
        let mut body = BytesMut::new();
        if self.empty {
            encode_shards(self.shards.iter().copied(), &mut body);
        } else {
            let nodes = sources
                .iter()
                .map(|(shard, source)| (*shard, source.map(|source| source.node)));
            let skips = self.all;
            let sources = nodes.collect();
            ShardSources { skips, sources }.encode(&mut body);
        }
        let answer = change::send(client, None, Verb::Recover, &body).await?;
        decode_shards(&answer).ok_or_else(|| unreadable("invalid list of recovered shards"))
    }
}

/// One line for each shard, which says what it keeps and what may be lost.
fn describe(sources: &Sources, verb: &str) -> String {
    if sources.is_empty() {
        return "every shard has a leader; nothing to recover".to_owned();
    }
    let line = |(shard, source): (&u16, &Option<Remnant>)| {
        let Some(Remnant {
            node,
            keys,
            log_index,
            votes,
            ..
        }) = source
        else {
            return format!("shard {shard} {verb} empty: all of its data is lost");
        };
        let loss = if *votes {
            "later writes are lost, even if they were acknowledged"
        } else {
            "that replica was still being filled, so any part of the data may be missing"
        };
        format!("shard {shard} {verb} from node {node}, with {keys} keys and its log up to entry {log_index}: {loss}")
    };
    sources.iter().map(line).collect::<Vec<_>>().join("\n")
}

fn to_json(sources: &Sources) -> Vec<Value> {
    let of_shard = |(shard, source): (&u16, &Option<Remnant>)| {
        json!({
            "shard": shard,
            "node": source.map(|source| source.node),
            "keys": source.map_or(0, |source| source.keys),
            "log_index": source.map(|source| source.log_index.to_string()),
            "voted": source.is_some_and(|source| source.votes),
        })
    };
    sources.iter().map(of_shard).collect()
}
