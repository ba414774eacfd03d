//! `generation cluster recover`: the way back after the controller has lost its majority for good.

use std::time::Duration;

use bytes::BytesMut;
use generation_client::Client;
use generation_health::survey as health;
use generation_placement::cluster::records::Config;
use generation_placement::cluster::{Cluster, survivor};
use generation_proto::cluster::{NodeInfo, Survivor, Verb};
use serde_json::json;

use super::change::{self, unfinished};
use super::detection::{self, Detection};
use super::narrator::Narrator;
use super::show::unreadable;
use super::{Connection, Exit, Failure, Globals, View, block_on, connect_to, done, look_until};

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation cluster recover 10.0.0.1:7400                      # show what would happen\n  \
    generation cluster recover 10.0.0.1:7400 --accept-data-loss\n  \
    generation cluster join 10.0.0.4:7400 10.0.0.5:7400 --wait 1h # afterwards, with new node ids\n\n\
    Use this only if a majority of the nodes has lost its data for good. The survivor must be running, and all other \
    nodes must have been stopped for 10 s. It becomes the only member, in a higher epoch, and all other nodes are \
    removed permanently. Writes that the survivor had not received are lost, even if they were acknowledged. New \
    versions are higher than any that the old cluster issued. The command can be repeated if it is interrupted.\n\n\
    Never start the removed nodes with their old data: the recovered cluster refuses them, but a majority of them \
    would serve the old cluster to clients that connect to them.\n\n\
    A cache starts empty, and also needs --others-are-stopped.\n\n\
    With a static node list, first remove `cluster.nodes` from the survivor's configuration, keep `cluster.id`, set \
    `listen` and `cores` as the list had them, and restart it. The recovered cluster has dynamic membership.")]
pub(super) struct Recover {
    #[command(flatten)]
    connection: Connection,
    /// Address of the surviving node. The default port is 7400.
    #[arg(value_name = "HOST[:PORT]")]
    survivor: String,
    /// Confirm that the latest writes may be lost, and that all other nodes are removed.
    #[arg(long)]
    accept_data_loss: bool,
    /// Also confirm that shards of which the survivor has no complete replica start empty or incomplete.
    #[arg(long)]
    allow_empty_shards: bool,
    /// State that all other nodes are stopped, and not merely cut off. A cache requires it, because one of two members serves on alone.
    #[arg(long)]
    others_are_stopped: bool,
    /// Maximum time to wait until the shards are available; 0s does not wait. Up to 30 s of it are for nodes that have just been
    /// stopped to count as lost. While another node answers, the command is refused at once.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = humantime::parse_duration)]
    wait: Duration,
}

impl Recover {
    pub(super) fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let config = self.connection.config()?;
        let (node, plan) = block_on(async {
            let (client, node) = connect_to(&config, &self.survivor).await?;
            let detection = Detection::begin(self.wait);
            let mut body = BytesMut::new();
            if self.others_are_stopped {
                Survivor { node }.encode_with_others_stopped(&mut body);
            } else {
                Survivor { node }.encode(&mut body);
            }
            let plan = loop {
                let plan = Plan::of(&client, node).await?;
                self.confirm(node, &plan)?;
                match change::send(&client, Some(node), Verb::Found, &body).await {
                    Ok(_) => break plan,
                    Err(failure) if plan.others_respond => return Err(failure),
                    Err(failure) => {
                        let passing = [detection::OTHERS_RUNNING, detection::MAY_BE_RESTARTING];
                        detection.wait_out(failure, &passing).await?;
                    }
                }
            };
            let all: Vec<u16> = (0..plan.shards).collect();
            wait_for_shards(globals, &client, detection.left(), &all).await?;
            client.close().await;
            Ok((node, plan))
        })?;
        let outcome = if plan.is_done {
            format!("node {node} is already the only member of the cluster")
        } else {
            format!("recovered the cluster from node {node}{}", plan.consequences())
        };
        let text = format!(
            "{outcome}\nWARNING: the latest writes before the recovery may be missing\neach shard has one replica: \
             start nodes with new ids and empty data directories, and add them with `generation cluster join`"
        );
        let json = json!({
            "recovered_from": node, "removed": plan.removed, "empty_shards": plan.missing, "writes_may_be_missing": true,
        });
        done(globals, &json, &text)
    }

    fn confirm(&self, node: u64, plan: &Plan) -> Result<(), Failure> {
        if !plan.missing.is_empty() && !self.allow_empty_shards && !plan.is_cache {
            let message = format!(
                "node {node} has no complete replica of {}, whose data would be lost; nothing was changed. Recover \
                 from a node that has more, or add --allow-empty-shards. If another surviving node has these shards, \
                 recover it afterwards as a separate cluster, and copy the entries with `generation kv export` and \
                 `generation kv import`",
                health::shards(plan.missing.iter().copied())
            );
            return Err(Failure::new(Exit::Rejected, message));
        }
        if self.accept_data_loss || plan.is_done {
            return Ok(());
        }
        Err(Failure::usage(format!(
            "this would recover the cluster from node {node} alone{}. The latest writes may be missing afterwards, \
             even acknowledged ones. Nothing was changed; add --accept-data-loss to proceed",
            plan.consequences()
        )))
    }
}

/// What a recovery from a node would do.
struct Plan {
    shards: u16,
    /// The node is the only member already.
    is_done: bool,
    /// The cluster is a cache, whose shards all start empty.
    is_cache: bool,
    /// Another member answers.
    others_respond: bool,
    /// The members that are removed. Those of a static cluster are not known.
    removed: Vec<u64>,
    /// The shards of which the node has no voting replica.
    missing: Vec<u64>,
}

impl Plan {
    async fn of(client: &Client, node: u64) -> Result<Self, Failure> {
        let described = client.ask_cluster(Some(node), Verb::Describe, &[]).await;
        let described = described.map_err(|error| match Failure::from(error) {
            failure if failure.code == "invalid_argument" => {
                let message = format!(
                    "node {node} is standalone or has a static node list; to recover a static cluster, follow \
                     `generation cluster recover --help`"
                );
                Failure { message, ..failure }
            }
            failure => failure,
        })?;
        let info = NodeInfo::decode(&described).ok_or_else(|| unreadable("invalid node description"))?;
        let records = client.ask_cluster(Some(node), Verb::Records, &[]).await?;
        let records = Cluster::decode(&records).map_err(unreadable)?;
        let removed: Vec<u64> = survivor::others(&records, node).collect();
        let is_done = records.config().is_some() && removed.is_empty();
        let survey = health::Survey::take(client, &client.known_map()).await?;
        if let (health::Liveness::Down, Some(majority)) = (survey.liveness(node), survey.cut_off_from(node)) {
            let message = format!(
                "node {node} is cut off from {}, which run and are a majority; nothing was changed. Repair the network \
                 between them",
                health::nodes(majority.iter().copied())
            );
            return Err(Failure::new(Exit::Rejected, message));
        }
        let stats = client.stats_of(node).await?;
        let is_cache = records.config().is_some_and(Config::is_cache);
        let lacks = |shard: &u64| !is_done && (is_cache || stats.get(&format!("shard.{shard}.votes")) != Some(1));
        // The description counts only the shards that the cluster began with.
        let shards = info.shards.max(records.shard_count());
        let missing: Vec<u64> = (0..shards.into()).filter(lacks).collect();
        let is_empty = |shard: u16| stats.get(&format!("shard.{shard}.replica")).is_none();
        if records.config().is_none() && (0..info.shards).all(is_empty) {
            let message = format!("node {node} is not in a cluster and holds no data; recover from a node that does");
            return Err(Failure::new(Exit::Rejected, message));
        }
        Ok(Self {
            shards,
            is_done,
            is_cache,
            others_respond: removed.iter().any(|other| survey.responds(*other)),
            removed,
            missing,
        })
    }

    fn consequences(&self) -> String {
        let removed = match &self.removed[..] {
            [] => "all other nodes".to_owned(),
            nodes => health::nodes(nodes.iter().copied()),
        };
        let missing = match &self.missing[..] {
            [] => String::new(),
            shards => format!(" and losing the data of {}", health::shards(shards.iter().copied())),
        };
        format!(", permanently removing {removed}{missing}")
    }
}

/// Waits until these shards accept writes again.
pub(super) async fn wait_for_shards(
    globals: &Globals,
    client: &Client,
    wait: Duration,
    shards: &[u16],
) -> Result<(), Failure> {
    let left = |view: &View| shards.iter().filter(|shard| !view.is_available(**shard)).count();
    // The cluster's own advice, to recover these shards, would only mislead.
    let mut narrator = Narrator::new(globals);
    let notify = |view: &View| {
        narrator.show(
            &format!("{} shards are not available yet", left(view)),
            std::iter::empty(),
        );
    };
    look_until(client, wait, |view| left(view) == 0, notify)
        .await
        .map_err(unfinished)
}
