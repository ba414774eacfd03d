//! `generation cluster can-stop`: whether every group would keep its majority without some nodes.
//!
//! A reservation marks the nodes first and checks afterwards, and every check counts marked nodes as stopped. So of two concurrent commands
//! at least one sees the other. If both do, both withdraw and try again after a random pause.

use std::time::Duration;

use bytes::BytesMut;
use bytesize::ByteSize;
use generation_client::Client;
use generation_health::stops::StopCheck;
use generation_health::survey as health;
use generation_placement::cluster::preflight::Removal;
use generation_placement::cluster::stops::{self, Request};
use generation_proto::cluster::{Verb, encode_setting};
use generation_proto::map::Map;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{Connection, Exit, Failure, Globals, PAUSE, block_on, done};
use crate::State;

/// How long nodes are marked for the check. The marks of a command that is killed end after this time.
const CHECK_TIME: Duration = Duration::from_mins(1);

/// Attempts at a reservation that collides with others.
const ATTEMPTS: usize = 8;

/// The longest pause after a collision.
const MAX_BACKOFF_MS: u64 = 500;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation cluster can-stop 2 && systemctl stop generation\n  \
    generation cluster can-stop 2 --wait 10m --reserve 5m\n\n\
    The exit code is 0 if every shard and the controller would keep a majority, and 4 if not. Only replicas that \
    respond, vote and have caught up are counted. The check needs no permission, and also works with a static node list. \
    Two checks at the same time can both agree, unless they use --reserve. That and --release need an admin certificate, or the \
    certificate of the node itself.")]
pub(super) struct CanStop {
    #[command(flatten)]
    connection: Connection,
    /// The ids of the nodes to stop.
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<u64>,
    /// Maximum time to wait until they can be stopped; 0s does not wait.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = humantime::parse_duration)]
    wait: Duration,
    /// If they can be stopped, have other checks count them as stopped until they restart, for at most this time (1s to 24h).
    #[arg(long, value_name = "DURATION", value_parser = reservation_time)]
    reserve: Option<Duration>,
    /// Also agree to an outage that no wait can avoid: of groups with one or two replicas, or of a cache's last node.
    #[arg(long)]
    accept_unavoidable: bool,
    /// End the reservations of these nodes, and check nothing.
    #[arg(long, conflicts_with_all = ["reserve", "wait", "accept_unavoidable"])]
    release: bool,
}

fn reservation_time(text: &str) -> Result<Duration, &'static str> {
    let is_valid = |time: &Duration| (Duration::from_secs(1)..=stops::MAX_DURATION).contains(time);
    humantime::parse_duration(text)
        .ok()
        .filter(is_valid)
        .ok_or("expected a duration from 1s to 24h, such as 5m")
}

/// The answer to whether nodes can be stopped.
enum Verdict {
    /// They can.
    Agreed {
        /// The nodes whose stop is reserved.
        reserved: Vec<u64>,
        /// Whether their shards move to the other nodes first.
        moves_shards: bool,
        /// Whether shards or the controller stop with them.
        is_outage: bool,
        /// What those nodes evict for them, if that is known.
        eviction: Option<Removal>,
    },
    /// They cannot, for these reasons.
    Refused(Vec<String>),
}

impl CanStop {
    pub(super) fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let mut nodes = self.nodes.clone();
        nodes.sort_unstable();
        nodes.dedup();
        let named = health::nodes(nodes.iter().copied());
        if self.release {
            block_on(async {
                let client = self.connection.connect_for_data().await?;
                map_with(&client, &nodes).await?;
                send(&client, &nodes, Request::Release).await?;
                client.close().await;
                Ok(())
            })?;
            return done(
                globals,
                &json!({ "released": nodes }),
                &format!("the stop of {named} is not reserved"),
            );
        }
        let verdict = block_on(async {
            let client = self.connection.connect_for_data().await?;
            let until = Instant::now() + self.wait;
            let mut verdict = self.decide(&client, &nodes).await?;
            while matches!(verdict, Verdict::Refused(_)) && Instant::now() < until {
                sleep(PAUSE).await;
                verdict = self.decide(&client, &nodes).await?;
            }
            client.close().await;
            Ok(verdict)
        })?;
        match verdict {
            Verdict::Refused(reasons) => {
                let message = format!("do not stop {named} now:\n  {}", reasons.join("\n  "));
                Err(Failure::new(Exit::ConditionFailed, message).with_state(State::Rejected))
            }
            Verdict::Agreed {
                reserved,
                moves_shards,
                is_outage,
                eviction,
            } => {
                let reason = if is_outage {
                    "that is an outage, but the cluster has too few nodes or replicas to avoid it".to_owned()
                } else if moves_shards {
                    format!(
                        "a graceful stop moves the shards to the other nodes, which {}",
                        describe(eviction)
                    )
                } else {
                    "every shard keeps its majority".to_owned()
                };
                let mut text = format!("{named} can be stopped: {reason}");
                if let Some(time) = self.reserve.map(humantime::format_duration) {
                    text.extend(nodes.iter().map(|node| {
                        if reserved.contains(node) {
                            format!("\nthe stop of node {node} is reserved for {time}")
                        } else {
                            format!("\nnode {node} is down, so its stop is not reserved")
                        }
                    }));
                }
                let mut json = json!({ "can_stop": nodes, "reserved": reserved, "outage": is_outage });
                if let Some(eviction) = eviction {
                    json["stored_bytes"] = eviction.stored_bytes.into();
                    json["evicted_bytes"] = eviction.evicted_bytes.into();
                }
                done(globals, &json, &text)
            }
        }
    }

    fn reasons_against(&self, check: &mut StopCheck, nodes: &[u64]) -> Vec<String> {
        if self.accept_unavoidable {
            check.accept_unavoidable(nodes);
        }
        check.reasons_against(nodes)
    }

    async fn decide(&self, client: &Client, nodes: &[u64]) -> Result<Verdict, Failure> {
        for _ in 0..ATTEMPTS {
            // A command that has to wait marks nothing, and so holds up no other.
            let mut check = StopCheck::take(client, &map_with(client, nodes).await?).await?;
            let is_outage = !check.reasons_against(nodes).is_empty();
            let reasons = self.reasons_against(&mut check, nodes);
            if !reasons.is_empty() {
                return Ok(Verdict::Refused(reasons));
            }
            let agreed = |reserved| Verdict::Agreed {
                reserved,
                moves_shards: check.moves_shards(),
                is_outage,
                eviction: check.eviction(nodes).filter(|_| !is_outage),
            };
            let Some(duration) = self.reserve else {
                return Ok(agreed(Vec::new()));
            };
            let running: Vec<u64> = nodes
                .iter()
                .copied()
                .filter(|node| check.survey().is_up(*node))
                .collect();
            let holder = getrandom::u64()
                .map_err(|error| Failure::new(Exit::Rejected, format!("cannot generate random bytes: {error}")))?;
            let mark = async |duration| send(client, &running, Request::Reserve { holder, duration }).await;
            let attempt = async {
                let start = Instant::now();
                mark(CHECK_TIME).await?;
                let mut check = StopCheck::take(client, &client.map().await?).await?;
                if !self.reasons_against(&mut check, nodes).is_empty() {
                    return Ok(false);
                }
                mark(duration).await?;
                Ok::<_, Failure>(start.elapsed() < CHECK_TIME)
            };
            let outcome = attempt.await;
            if matches!(outcome, Ok(true)) {
                return Ok(agreed(running));
            }
            // A mark that cannot be withdrawn expires.
            let _ = mark(Duration::ZERO).await;
            outcome?;
            sleep(Duration::from_millis(holder % MAX_BACKOFF_MS)).await;
        }
        Ok(Verdict::Refused(vec![
            "other stops are being reserved at the same time".to_owned(),
        ]))
    }
}

/// What the nodes that take the shards do with their entries.
fn describe(eviction: Option<Removal>) -> String {
    let iec = |bytes| ByteSize::b(bytes).display().iec();
    match eviction.map(|eviction| (eviction.evicted_bytes, eviction.stored_bytes)) {
        None => "evict the entries that do not fit".to_owned(),
        Some((0, _)) => "have room for all entries".to_owned(),
        Some((evicted, stored)) => format!("evict about {} of {} stored", iec(evicted), iec(stored)),
    }
}

/// The cluster's map, if it has all of `nodes`.
async fn map_with(client: &Client, nodes: &[u64]) -> Result<Map, Failure> {
    let map = client.map().await?;
    if let Some(node) = nodes.iter().find(|node| map.node(**node).is_none()) {
        let known = health::nodes(map.nodes.iter().map(|node| node.id));
        let message = format!("there is no node {node}: the cluster has {known}");
        return Err(Failure::new(Exit::NotFound, message));
    }
    Ok(map)
}

async fn send(client: &Client, nodes: &[u64], request: Request) -> Result<(), Failure> {
    for node in nodes {
        let mut body = BytesMut::new();
        encode_setting(&stops::setting_name(*node), &request.value(), &mut body);
        if let Err(error) = client.ask_cluster(Some(*node), Verb::Configure, &body).await {
            let mut failure = Failure::from(error);
            failure.message = format!("cannot change the reservation of node {node}: {}", failure.message);
            return Err(failure);
        }
    }
    Ok(())
}
