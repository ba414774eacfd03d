//! `generation cluster can-stop`: whether every group would keep its majority without some nodes.

use std::time::Duration;

use generation_client::Client;
use generation_health::survey::{self as health, Group, Survey};
use serde_json::json;

use super::show::records_of;
use super::{Connection, Exit, Failure, Globals, PAUSE, block_on, done};
use crate::State;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation cluster can-stop 2 && systemctl stop generation\n  \
    generation cluster can-stop 2 --wait 10m\n\n\
    The exit code is 0 if every shard and the controller would keep a majority, and 4 if not. Only replicas that \
    respond, vote and have caught up are counted. The command needs no permission, and also works with a static node list. It reserves \
    nothing, so check and stop one node at a time, or name all nodes that you stop together.")]
pub(super) struct CanStop {
    #[command(flatten)]
    connection: Connection,
    /// The ids of the nodes to stop.
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<u64>,
    /// Maximum time to wait until they can be stopped; 0s does not wait.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = humantime::parse_duration)]
    wait: Duration,
}

impl CanStop {
    pub(super) fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let mut nodes = self.nodes.clone();
        nodes.sort_unstable();
        nodes.dedup();
        let reasons = block_on(async {
            let client = self.connection.connect_for_data().await?;
            let until = tokio::time::Instant::now() + self.wait;
            let mut reasons = reasons_against(&client, &nodes).await?;
            while !reasons.is_empty() && tokio::time::Instant::now() < until {
                tokio::time::sleep(PAUSE).await;
                reasons = reasons_against(&client, &nodes).await?;
            }
            client.close().await;
            Ok(reasons)
        })?;
        let named = health::nodes(nodes.iter().copied());
        if !reasons.is_empty() {
            let message = format!("do not stop {named} now:\n  {}", reasons.join("\n  "));
            return Err(Failure::new(Exit::ConditionFailed, message).with_state(State::Rejected));
        }
        let text = format!("{named} can be stopped: every shard keeps its majority");
        done(globals, &json!({ "can_stop": nodes }), &text)
    }
}

/// Why the nodes must not be stopped, one line each.
async fn reasons_against(client: &Client, stopped: &[u64]) -> Result<Vec<String>, Failure> {
    let map = client.map().await?;
    if let Some(node) = stopped.iter().find(|node| map.node(**node).is_none()) {
        let known = health::nodes(map.nodes.iter().map(|node| node.id));
        let message = format!("there is no node {node}: the cluster has {known}");
        return Err(Failure::new(Exit::NotFound, message));
    }
    let mut survey = Survey::take(client, &map).await?;
    survey.let_catch_up(client).await;
    let mut groups = survey.shards(&map);
    // Without a leader, nothing shows whether a replica has caught up.
    let leaderless = groups.iter().filter(|health| health.leader.is_none());
    let mut unsafe_groups: Vec<(Group, String)> = leaderless.map(|health| (health.group, "no leader".into())).collect();
    match records_of(client, survey.nodes()).await {
        Ok((_, records)) => {
            let planned = records.controller().map(|group| group.targets.iter().copied());
            groups.extend(planned.map(|planned| survey.health(Group::Controller, planned, 0)));
        }
        // A static cluster has no controller, and refuses the question.
        Err(failure) if failure.code == "invalid_argument" => {}
        // Only administrators read the records. The replicas' own counters name the number of voters too.
        Err(failure) if failure.code == "permission_denied" => {
            let controller = survey.health(Group::Controller, [], 0);
            groups.extend((!controller.members.is_empty()).then_some(controller));
        }
        Err(failure) => return Err(failure),
    }
    groups.retain(|health| 2 * health.left_without(stopped) <= health.voters);
    unsafe_groups.extend(groups.iter().map(|health| {
        let (left, voters) = (health.left_without(stopped), health.voters);
        let text = format!("{left} of {voters} voting replicas would be left, which is no majority");
        (health.group, text)
    }));
    let mut reasons = health::summarise(unsafe_groups.into_iter());
    groups.retain(|health| health.leader.is_some());
    reasons.extend(health::pending(&groups));
    reasons.extend(generation_health::warnings::needed_relays(&survey, stopped));
    Ok(reasons)
}
