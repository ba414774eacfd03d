//! Carrying out the events of a script.

use std::collections::BTreeMap;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use generation_bench::report::table;
use generation_cluster_load::client::{block_on, connect};
use generation_cluster_load::{LoadError, files, observe};
use serde::Serialize;

use crate::cluster::Cluster;
use crate::generators::{self, Generators};
use crate::machine::Request;
use crate::script::{Action, Event};
use crate::threads::sleep;
use crate::timeline::Timeline;
use crate::{autoscaling, growth, hot};

/// How long the cluster may take to be whole between two nodes of a rolling restart.
const WAIT_TIMEOUT: Duration = Duration::from_mins(1);
/// How long replicas may take to move.
const MOVES: &str = "10m";
/// How long the splits of one event may take.
const SPLITS: &str = "30m";
/// How long new nodes may take to lead their part.
const SHARED: Duration = Duration::from_mins(10);
/// How long a client of a `reconnect` may take to connect and to read.
const CLIENT: Duration = Duration::from_secs(20);

/// What became of an event.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Happened {
    /// When it began, in seconds of the load.
    pub(crate) at_s: f64,
    /// How long it took, in milliseconds.
    pub(crate) took_ms: f64,
    /// What was done.
    pub(crate) text: String,
    /// Why it could not be carried out.
    pub(crate) error: Option<String>,
    /// Whether nodes were killed.
    pub(crate) kills: bool,
}

/// Carries out a script's events on its cluster.
pub(crate) struct Player<'a> {
    cluster: &'a Cluster<'a>,
    timeline: &'a Timeline<'a>,
}

impl<'a> Player<'a> {
    pub(crate) const fn new(cluster: &'a Cluster<'a>, timeline: &'a Timeline<'a>) -> Self {
        Self { cluster, timeline }
    }

    /// Carries out a script's events in their order.
    pub(crate) fn play(&self) -> Vec<Happened> {
        let mut happened = Vec::new();
        for (number, Event { at, action }) in self.cluster.script.events.iter().enumerate() {
            if !self.timeline.wait_until(*at) {
                break;
            }
            let at_s = self.timeline.now_s();
            self.timeline.note(&action.to_string());
            let began = Instant::now();
            let (text, error) = match self.carry_out(action, number) {
                Ok(text) => (text, None),
                Err(error) => (action.to_string(), Some(error.to_string())),
            };
            let kills = matches!(action, Action::Kill(_) | Action::KillPercent(_) | Action::KillZone(_));
            happened.push(Happened {
                at_s,
                took_ms: began.elapsed().as_secs_f64() * 1e3,
                text,
                error,
                kills,
            });
        }
        happened
    }

    fn carry_out(&self, action: &Action, number: usize) -> Result<String, LoadError> {
        let nodes = &self.cluster.nodes;
        match action {
            Action::Kill(ids) => {
                nodes.kill(ids)?;
                Ok(format!("killed {ids:?}"))
            }
            Action::KillPercent(percent) => {
                let running: Vec<u64> = nodes.running().into_keys().collect();
                let ids = draw(&running, *percent, number);
                nodes.kill(&ids)?;
                Ok(format!("killed {ids:?}, {percent} % of {}", running.len()))
            }
            Action::KillZone(zone) => {
                let ids = nodes.in_zone(*zone);
                nodes.kill(&ids)?;
                Ok(format!("killed {ids:?}, zone {zone}"))
            }
            Action::StartStopped => {
                let stopped = nodes.stopped();
                nodes.start(&stopped)?;
                Ok(format!("started {stopped:?}, now serving"))
            }
            Action::Add(count) => self.add(*count),
            Action::Grow(count) => growth::grow(self.cluster, || self.join(*count).map(drop)),
            Action::Autoscale(count) => autoscaling::scale(self.cluster, *count),
            Action::Replace(at_once) => autoscaling::replace(self.cluster, *at_once),
            Action::TakeBack(count) => autoscaling::take_back(self.cluster, *count),
            Action::Drain(ids) => self.each("drain", ids, &[]),
            Action::Resume(ids) => self.each("resume", ids, &[]),
            Action::Decommission(ids) => {
                for id in ids {
                    // New clients must find the cluster when its first nodes are gone.
                    if let seeds @ [_, ..] = &nodes.addresses_without(*id)[..] {
                        files::write_client(self.cluster.client(), seeds)?;
                    }
                    self.each("decommission", &[*id], &["--allow-eviction"])?;
                    nodes.strike(*id);
                    nodes.stop(&[*id])?;
                }
                Ok(format!("decommissioned {ids:?}"))
            }
            Action::Split(shards) => {
                let words = ["split", "--to", &shards.to_string(), "--wait", SPLITS].map(str::to_owned);
                self.cluster.program.cluster(self.cluster.client(), &words)?;
                Ok(format!("split to {shards} shards"))
            }
            Action::WaitWhole => {
                self.cluster.wait_until_whole(WAIT_TIMEOUT)?;
                Ok("every shard has its leader and all its replicas".into())
            }
            Action::RollingRestart(pause) => self.restart_all(*pause),
            Action::Freeze(ids, time) => self.freeze(ids, *time),
            Action::FreezeZone(zone, time) => self.freeze(&nodes.in_zone(*zone), *time),
            Action::Overload(rate, time) => Ok(format!("{action}: {}", self.overload(*rate, *time)?)),
            Action::CutLink(ids, time) => Ok(format!("{action}: {}", self.drop_packets(*ids, 100, *time)?)),
            Action::LossyLink(ids, percent, time) => {
                Ok(format!("{action}: {}", self.drop_packets(*ids, *percent, *time)?))
            }
            Action::ReadHot(time) => hot::read(self.cluster.client(), *time),
            Action::Reconnect(clients) => reconnect(*clients, self.cluster.client()),
        }
    }

    /// Has an administrator say this of each of these nodes, and waits until it is done.
    fn each(&self, verb: &str, ids: &[u64], options: &[&str]) -> Result<String, LoadError> {
        for id in ids {
            let mut words = [verb, &id.to_string(), "--wait", MOVES].map(str::to_owned).to_vec();
            words.extend(options.iter().map(ToString::to_string));
            self.cluster.program.cluster(self.cluster.client(), &words)?;
        }
        Ok(format!("{verb} {ids:?}: done"))
    }

    /// Has new nodes join, all at once, and returns their ids.
    fn join(&self, count: u64) -> Result<Vec<u64>, LoadError> {
        let new = self.cluster.nodes.enrol(count);
        let ids: Vec<u64> = new.iter().map(|plan| plan.id).collect();
        self.cluster.nodes.start(&ids)?;
        let mut words = vec!["join".to_owned()];
        words.extend(new.iter().map(|plan| plan.addr.to_string()));
        self.cluster.program.cluster(self.cluster.client(), &words)?;
        Ok(ids)
    }

    /// Has nodes join, and waits until replicas are spread over them too.
    fn add(&self, count: u64) -> Result<String, LoadError> {
        let ids = self.join(count)?;
        // The controller has to hear of them first, and nothing is outstanding before it has. Who leads has a replica.
        observe::wait_until_even_among(self.cluster.client(), &self.cluster.nodes.ids(), SHARED)?
            .ok_or_else(|| LoadError::Client(format!("{ids:?} did not receive their share of leaders")))?;
        let words = ["rebalance", "--wait", MOVES].map(str::to_owned);
        self.cluster.program.cluster(self.cluster.client(), &words)?;
        Ok(format!(
            "{ids:?} joined and received their share of replicas and leaders"
        ))
    }

    fn freeze(&self, ids: &[u64], time: Duration) -> Result<String, LoadError> {
        let nodes = &self.cluster.nodes;
        let frozen = nodes
            .call::<()>(ids, Request::Freeze)
            .map(|_| sleep(time, self.timeline.stop()));
        frozen.and(nodes.call::<()>(ids, Request::Thaw))?;
        Ok(format!("froze {ids:?} for {time:?}"))
    }

    fn drop_packets(&self, ids: [u64; 2], percent: u32, time: Duration) -> Result<String, LoadError> {
        let nodes = &self.cluster.nodes;
        let loss = self.cluster.loss(ids, percent);
        let begun = nodes
            .call::<()>(&ids, |_| Request::BeginLoss(loss.clone()))
            .map(|_| sleep(time, self.timeline.stop()));
        // One host may have begun although the other failed.
        let dropped = begun.and(nodes.call::<u64>(&ids, |_| Request::EndLoss))?;
        Ok(format!("{} packets dropped", dropped.iter().sum::<u64>()))
    }

    /// Runs a second load. Its failed operations are a finding, and do not fail the event.
    fn overload(&self, rate: u32, time: Duration) -> Result<String, LoadError> {
        let Cluster {
            script,
            hosts,
            keyspace,
            ..
        } = self.cluster;
        let mut settings = generators::settings(script, rate.into(), time);
        settings.spin = !self.cluster.shares_cpus(2);
        let result = Generators::connect(hosts, keyspace, script, &settings)?.run(self.timeline.stop())?;
        if let Some(error) = result.error {
            return Err(LoadError::Client(error));
        }
        let mut parts = vec![format!("{} succeeded", result.completed)];
        parts.extend(result.failures.iter().map(|(kind, count)| format!("{count} {kind}")));
        parts.push(format!("p99 {}", table::time(result.latency_us(0.99))));
        parts.extend((!result.valid).then(|| "the generator fell behind".to_owned()));
        Ok(parts.join(", "))
    }

    fn restart_all(&self, pause: Duration) -> Result<String, LoadError> {
        let ids = self.cluster.nodes.ids();
        let mut killed = Vec::new();
        for id in &ids {
            self.timeline.note(&format!("restart {id}"));
            killed.extend(self.cluster.nodes.stop(&[*id])?);
            self.cluster.nodes.start(&[*id])?;
            self.cluster.wait_until_whole(WAIT_TIMEOUT)?;
            thread::sleep(pause);
        }
        let late = if killed.is_empty() {
            String::new()
        } else {
            format!(", of which {killed:?} had to be killed")
        };
        Ok(format!("restarted {ids:?} in turn{late}"))
    }
}

/// So much of a hundred of these nodes, one at least; the same at each run.
fn draw(nodes: &[u64], percent: u32, number: usize) -> Vec<u64> {
    if nodes.is_empty() {
        return Vec::new();
    }
    let count = (nodes.len() * percent as usize / 100).max(1);
    // Neighbours in the list are no neighbours in anything else.
    let first = (number * 7 + 3) % nodes.len();
    let mut drawn: Vec<u64> = nodes.iter().cycle().skip(first).take(count).copied().collect();
    drawn.sort_unstable();
    drawn
}

/// Has clients connect at once, each of which reads a key and goes.
fn reconnect(clients: u32, config: &Path) -> Result<String, LoadError> {
    let began = Instant::now();
    let ended = block_on(async {
        let all = (0..clients).map(|client| async move {
            let connected = connect(config, CLIENT).await.map_err(|error| match error {
                LoadError::Connect(error) => error.code().to_owned(),
                error => error.to_string(),
            })?;
            let read = connected.get(format!("reconnect-{client}")).await;
            let took = began.elapsed();
            connected.close().await;
            read.map(|_| took).map_err(|error| error.code().to_owned())
        });
        Ok(join_all(all).await)
    })?;
    let mut times: Vec<Duration> = ended.iter().filter_map(|end| end.as_ref().ok().copied()).collect();
    times.sort_unstable();
    let mut failures: BTreeMap<&str, u64> = BTreeMap::new();
    for failure in ended.iter().filter_map(|end| end.as_ref().err()) {
        *failures.entry(failure).or_default() += 1;
    }
    let at = |share: usize| {
        times
            .get(times.len() * share / 100)
            .copied()
            .unwrap_or_default()
            .as_millis()
    };
    let text = format!(
        "{} of {clients} clients connected and read a key: 50 % after {} ms, 99 % after {} ms, all after {} ms",
        times.len(),
        at(50),
        at(99),
        times.last().copied().unwrap_or_default().as_millis()
    );
    if failures.is_empty() {
        return Ok(text);
    }
    Err(LoadError::Client(format!("{text}; failures {failures:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_of_the_nodes_is_one_at_least_and_no_node_twice() {
        assert_eq!(draw(&[], 50, 0), [0; 0]);
        for (percent, count) in [(10, 1), (25, 1), (40, 2), (50, 2), (100, 5)] {
            for number in 0..10 {
                let drawn = draw(&[1, 2, 3, 4, 5], percent, number);
                assert_eq!(drawn.len(), count, "{percent} %");
                assert!(drawn.is_sorted_by(|a, b| a < b), "{drawn:?}");
                assert_eq!(drawn, draw(&[1, 2, 3, 4, 5], percent, number));
            }
        }
    }
}
