//! `generation cluster split`, and the advice to use it.

use std::time::Duration;

use bytes::BytesMut;
use generation_client::Client;
use generation_placement::cluster::Cluster;
use generation_placement::cluster::growth::advice::{Capacity, most_automatic_shards};
use generation_placement::cluster::growth::{AUTO_SETTING, REQUEST_SETTING, Request, Wanted};
use generation_placement::cluster::splits::{MAX_SHARDS, Splits};
use generation_proto::cluster::{Verb, encode_setting};
use serde_json::json;

use super::detection::{Detection, NEEDS_ITS_NODES};
use super::{Connection, Exit, Failure, Globals, PAUSE, View, ask, block_on, change, done, show, wait_aloud};

/// Looks at the records after a join, until the new nodes' budgets are in them.
const BUDGET_LOOKS: usize = 30;

/// Options of `generation cluster split`.
#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("what").required(true),
    after_help = "Examples:\n  \
    generation cluster split --to 12 --dry-run\n  \
    generation cluster split --to 12 --wait 10m\n  \
    generation cluster split 2\n  \
    generation cluster config set auto_split on\n\n\
    A split gives half of a shard's slots to a new shard. Each replica divides its own copy, so no entry is sent or \
    evicted. Splits finish or roll back by themselves after a failure. Shards cannot be merged."
)]
pub(super) struct Split {
    #[command(flatten)]
    connection: Connection,
    /// The shard to split in two.
    #[arg(group = "what")]
    shard: Option<u16>,
    /// Split shards until there are this many: first those that unsharded databases share, then those with the most slots.
    #[arg(long, value_name = "COUNT", group = "what", value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_SHARDS)))]
    to: Option<u16>,
    /// Begin no further split, and roll back those under way unless they have taken effect.
    #[arg(long, group = "what")]
    cancel: bool,
    /// Check the request and show the first split, but change nothing.
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Maximum time to wait for completion; 0s does not wait.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = humantime::parse_duration)]
    wait: Duration,
}

impl Split {
    pub(super) fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let (plan, goal, reached, is_idle) = block_on(async {
            let client = self.connection.connect().await?;
            let before = newest_records(&client).await?;
            let count = before.shard_count();
            let (wanted, goal) = match (self.shard, self.to) {
                (Some(shard), _) => (Wanted::Shard { shard, count }, count + 1),
                (_, Some(goal)) => (Wanted::Count(goal), goal),
                _ => (Wanted::Cancel, count),
            };
            let detection = Detection::begin(self.wait);
            let plan = loop {
                match self.send(&client, wanted).await {
                    Ok(plan) => break plan,
                    Err(failure) => detection.wait_out(failure, &[NEEDS_ITS_NODES]).await?,
                }
            };
            let reached = if self.wait.is_zero() {
                None
            } else {
                Some(self.finish(globals, &client, goal, detection.left()).await?)
            };
            client.close().await;
            Ok((plan, goal, reached, goal == count && is_over(&before)))
        })?;
        let text = match reached {
            Some(shards) if self.cancel => format!("{plan}\nthe cluster has {shards} shards"),
            Some(shards) => format!("the cluster has {shards} shards"),
            None if self.dry_run => format!("{plan}\nnothing was changed"),
            None if is_idle => plan.clone(),
            None => format!("{plan}\n`generation cluster status` shows the progress"),
        };
        let json = json!({ "shards": reached.unwrap_or(goal), "plan": plan, "dry_run": self.dry_run, "done": reached.is_some() });
        done(globals, &json, &text)
    }

    async fn send(&self, client: &Client, wanted: Wanted) -> Result<String, Failure> {
        let request = Request {
            wanted,
            is_dry_run: self.dry_run,
        };
        let mut body = BytesMut::new();
        encode_setting(REQUEST_SETTING, &request.to_string(), &mut body);
        let plan = change::send(client, None, Verb::Configure, &body).await?;
        Ok(String::from_utf8_lossy(&plan).into_owned())
    }

    /// Waits until no split is wanted or under way, and returns the count of shards.
    async fn finish(&self, globals: &Globals, client: &Client, goal: u16, wait: Duration) -> Result<u16, Failure> {
        let outcome = std::cell::RefCell::new((0, None));
        let is_done = |view: &View| {
            outcome.replace((view.records().shard_count(), view.split_failure()));
            is_over(view.records()) && view.is_settled_where_up()
        };
        wait_aloud(globals, client, wait, is_done, View::splitting).await?;
        match outcome.into_inner() {
            (count, _) if count >= goal => Ok(count),
            (count, reason) => {
                let reason = reason.unwrap_or_else(|| "it was cancelled".to_owned());
                Err(Failure::new(
                    Exit::Rejected,
                    format!("the cluster has {count} shards, since the next split was not made: {reason}"),
                ))
            }
        }
    }
}

/// Turns automatic splits on or off in a new cluster.
pub(crate) async fn set_automatic_splits(client: &Client, is_on: bool) -> Result<(), Failure> {
    let records = records(client).await?;
    if Splits::of(&records).auto_after_ms.is_some() != is_on {
        let mut body = BytesMut::new();
        encode_setting(AUTO_SETTING, if is_on { "on" } else { "off" }, &mut body);
        change::send(client, None, Verb::Configure, &body).await?;
    }
    Ok(())
}

/// Whether no split is wanted or under way.
fn is_over(records: &Cluster) -> bool {
    !Splits::of(records).are_under_way(records)
}

async fn records(client: &Client) -> Result<Cluster, Failure> {
    Cluster::decode(&ask(client, Verb::Records, &[]).await?).map_err(show::unreadable)
}

/// The records of the controller's leader if the client reaches it, because another node may lack the last split.
pub(super) async fn newest_records(client: &Client) -> Result<Cluster, Failure> {
    let leader = change::reach_controller(client, None).await?;
    match show::records_of(client, leader.into_iter()).await {
        Ok((_, records)) => Ok(records),
        Err(_) => records(client).await,
    }
}

/// What to do about nodes that the shards cannot use, if there are any.
pub async fn advice(client: &Client) -> Option<String> {
    for _ in 0..BUDGET_LOOKS {
        let view = View::of(client).await.ok()?;
        if let Some(capacity) = view.capacity() {
            return advise(view.records(), &capacity);
        }
        if view.records().config().is_none() {
            break;
        }
        tokio::time::sleep(PAUSE).await;
    }
    None
}

fn advise(records: &Cluster, capacity: &Capacity) -> Option<String> {
    let advice = generation_health::capacity::advice(capacity)?;
    let is_automatic = Splits::of(records).auto_after_ms.is_some();
    let nodes = records.nodes().filter(|node| node.state.keeps_replicas());
    let most = most_automatic_shards(records, nodes);
    Some(
        if is_automatic && capacity.advised.is_some_and(|(goal, _)| u32::from(goal) > most) {
            format!("{advice}; `auto_split` will not go that far, because it stays within {most} shards on these cores")
        } else if is_automatic {
            format!(
                "{advice}; `auto_split` is on, so the cluster will do that, or `generation cluster status` will say why not"
            )
        } else {
            advice
        },
    )
}
