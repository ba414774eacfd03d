//! The simulated gossip beside the library that it stands for, on a clock that is not waited for: how many rounds a fact takes to everybody,
//! how many a death, and how many bytes a node sends in a round.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use chitchat::transport::ChannelTransport;
use chitchat::{ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, spawn_chitchat};
use generation_env::types::gossip::{Fact, Place};
use generation_sim::{GossipModel, GossipSetup};

const INTERVAL: Duration = Duration::from_secs(1);

/// How often it is looked whether something has come to everybody.
const LOOK: Duration = Duration::from_millis(50);

/// Rounds in which bytes are counted.
const COUNTED: u32 = 20;

/// What a cluster's gossip is like, in rounds and bytes.
#[derive(Debug, Clone, Copy)]
struct Figures {
    /// Until everybody knows a fact, in the mean of one of each node.
    spread: f64,
    /// Until everybody takes a node for dead that is.
    death: f64,
    /// Bytes that a node sends in a round in which nothing happens.
    bytes: f64,
}

/// Something that gossips.
trait Cluster {
    /// Lets some time pass.
    async fn pass(&mut self, time: Duration);
    /// Whether all of these know each other to be alive, or all but the last that the last is dead.
    async fn agree(&mut self, alive: bool) -> bool;
    /// Each node tells something new.
    async fn notify(&mut self);
    /// The nodes whose news everybody has heard.
    async fn heard(&mut self) -> BTreeSet<usize>;
    /// The last node dies.
    async fn lose(&mut self);
    fn bytes(&self) -> u64;
}

/// How long it takes until all agree.
async fn agreed(cluster: &mut impl Cluster, alive: bool) -> Duration {
    let mut time = Duration::ZERO;
    while !cluster.agree(alive).await {
        assert!(time < 200 * INTERVAL, "they do not agree that all are alive: {alive}");
        cluster.pass(LOOK).await;
        time += LOOK;
    }
    time
}

async fn figures(cluster: &mut impl Cluster, nodes: usize) -> Figures {
    let rounds = |time: Duration| time.as_secs_f64() / INTERVAL.as_secs_f64();
    agreed(cluster, true).await;
    cluster.pass(10 * INTERVAL).await;
    let before = cluster.bytes();
    cluster.pass(COUNTED * INTERVAL).await;
    let bytes = (cluster.bytes() - before) as f64 / f64::from(COUNTED) / nodes as f64;
    cluster.notify().await;
    let mut time = Duration::ZERO;
    let mut sum = 0.0;
    let mut known = 0;
    while known < nodes {
        assert!(time < 100 * INTERVAL, "the news of {known} of {nodes} nodes spreads");
        cluster.pass(LOOK).await;
        time += LOOK;
        let heard = cluster.heard().await.len();
        sum += (heard - known) as f64 * rounds(time);
        known = heard;
    }
    cluster.lose().await;
    let death = rounds(agreed(cluster, false).await);
    Figures {
        spread: sum / nodes as f64,
        death,
        bytes,
    }
}

/// The library, over channels.
struct Library {
    transport: ChannelTransport,
    handles: Vec<ChitchatHandle>,
}

fn address(node: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1 + node as u8], 7400))
}

impl Library {
    /// As `server::gossip` configures it.
    async fn start(nodes: usize) -> Self {
        let transport = ChannelTransport::with_mtu(65_507);
        let mut handles = Vec::new();
        for node in 0..nodes {
            let config = ChitchatConfig {
                chitchat_id: ChitchatId::new((1 + node).to_string(), 1, address(node)),
                cluster_id: "sim".to_owned(),
                gossip_interval: INTERVAL,
                listen_addr: address(node),
                seed_nodes: vec![address(0).to_string()],
                failure_detector_config: FailureDetectorConfig {
                    phi_threshold: 8.0,
                    sampling_window_size: 200,
                    max_interval: INTERVAL * 30,
                    initial_interval: INTERVAL,
                    dead_node_grace_period: Duration::from_mins(2),
                },
                marked_for_deletion_grace_period: Duration::from_hours(1),
                catchup_callback: None,
                extra_liveness_predicate: None,
            };
            let reported = vec![
                ("p".to_owned(), format!("{},zone-1", address(node))),
                ("v".to_owned(), "65536".to_owned()),
            ];
            handles.push(spawn_chitchat(config, reported, &transport).await.unwrap());
            tokio::time::sleep(INTERVAL / nodes as u32).await;
        }
        Self { transport, handles }
    }
}

impl Cluster for Library {
    async fn pass(&mut self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    async fn agree(&mut self, alive: bool) -> bool {
        let wanted = self.handles.len();
        for handle in &self.handles {
            let living = handle.with_chitchat(|chitchat| chitchat.live_nodes().count()).await;
            // It counts itself. The one that died is among the handles no more.
            if (alive && living < wanted) || (!alive && living > wanted) {
                return false;
            }
        }
        true
    }

    async fn notify(&mut self) {
        for handle in &self.handles {
            handle
                .with_chitchat(|chitchat| chitchat.self_node_state().set("v", "131072"))
                .await;
        }
    }

    async fn heard(&mut self) -> BTreeSet<usize> {
        let mut heard: BTreeSet<usize> = (0..self.handles.len()).collect();
        let ids: Vec<ChitchatId> = self.handles.iter().map(|handle| handle.chitchat_id().clone()).collect();
        for handle in &self.handles {
            let knows = |chitchat: &mut chitchat::Chitchat| {
                heard.retain(|of| {
                    let state = chitchat.node_state(&ids[*of]);
                    state.and_then(|state| state.get("v")) == Some("131072")
                });
            };
            handle.with_chitchat(knows).await;
        }
        heard
    }

    async fn lose(&mut self) {
        let last = self.handles.pop().unwrap();
        last.shutdown().await.unwrap();
    }

    fn bytes(&self) -> u64 {
        self.transport.statistics().num_bytes_total
    }
}

/// The model, with its rounds in the order of time.
struct Model {
    gossips: GossipModel,
    now: Duration,
    rounds: BTreeSet<(Duration, usize)>,
    nodes: usize,
}

impl Model {
    fn start(nodes: usize) -> Self {
        let setup = GossipSetup {
            interval: INTERVAL,
            seeds: vec![0],
        };
        let mut model = GossipModel::new(nodes as u64, setup);
        for node in 0..nodes {
            model.start(node);
            let addr = address(node);
            let zone = "zone-1".to_owned();
            model.notify(node, Fact::Place(Place { addr, zone }));
            model.notify(node, Fact::RecordsVersion(1 << 16));
        }
        let rounds = (0..nodes).map(|node| (INTERVAL * node as u32 / nodes as u32, node));
        Self {
            gossips: model,
            now: Duration::ZERO,
            rounds: rounds.collect(),
            nodes,
        }
    }
}

impl Cluster for Model {
    async fn pass(&mut self, time: Duration) {
        self.now += time;
        while let Some((at, node)) = self.rounds.pop_first() {
            if at > self.now {
                self.rounds.insert((at, node));
                break;
            }
            self.gossips.round(node, at, |_, _| true);
            self.rounds.insert((at + INTERVAL, node));
        }
    }

    async fn agree(&mut self, alive: bool) -> bool {
        let others = |node: usize| (0..self.nodes).filter(move |other| *other != node);
        if alive {
            return (0..self.nodes).all(|node| others(node).all(|other| self.gossips.is_alive(node, other)));
        }
        (0..self.nodes).all(|node| !self.gossips.is_alive(node, self.nodes))
    }

    async fn notify(&mut self) {
        for node in 0..self.nodes {
            self.gossips.notify(node, Fact::RecordsVersion(2 << 16));
        }
    }

    async fn heard(&mut self) -> BTreeSet<usize> {
        let nodes = 0..self.nodes;
        let is_known = |of: &usize| nodes.clone().all(|node| self.gossips.knows(node, *of));
        nodes.clone().filter(is_known).collect()
    }

    async fn lose(&mut self) {
        self.nodes -= 1;
        self.gossips.stop(self.nodes);
        self.rounds.retain(|(_, node)| *node != self.nodes);
    }

    fn bytes(&self) -> u64 {
        (0..self.nodes).map(|node| self.gossips.sent(node).bytes).sum()
    }
}

#[tokio::test(start_paused = true)]
async fn the_model_gossips_as_the_library_does() {
    for nodes in [3, 10, 30, 50] {
        let library = figures(&mut Library::start(nodes).await, nodes).await;
        let model = figures(&mut Model::start(nodes), nodes).await;
        println!("{nodes} nodes: the library {library:.1?}, the model {model:.1?}");
        // Chance makes the one half a round faster or slower than the other, and the model misses a node two or three rounds earlier; a wrong
        // model is wrong by more, and more so with more nodes.
        assert!(
            (library.spread - model.spread).abs() < 1.5,
            "{nodes} nodes: {library:?}, {model:?}"
        );
        assert!(
            (0.35..1.7).contains(&(model.death / library.death)),
            "{nodes} nodes: {library:?}, {model:?}"
        );
        assert!(
            (0.9..1.1).contains(&(model.bytes / library.bytes)),
            "{nodes} nodes: {library:?}, {model:?}"
        );
    }
}
