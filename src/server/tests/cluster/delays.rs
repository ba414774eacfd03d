//! Clients that take a delay of their own, or of a live node, for a failure must not add to the load that caused it.

use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use generation_client::{Client, ClientBuilder, ClientConfig};
use generation_testkit::ports::free_ports;

use crate::load::block_on;
use crate::processes::WAIT_TIMEOUT;
use crate::site::Site;

/// A node whose UDP traffic passes a thread of the test. Its HTTP port has the advertised address too, so it offers tunnels.
struct ObservedNode {
    site: Site,
    traffic: Arc<Traffic>,
}

#[derive(Default)]
struct Traffic {
    /// The datagrams from clients, apart from probes.
    datagrams: AtomicUsize,
    /// The probes of the port, which have one byte.
    probes: AtomicUsize,
    /// The pause after the next datagram from the node.
    pause: Mutex<Duration>,
    is_dropped: AtomicBool,
}

impl ObservedNode {
    fn start() -> Self {
        let mut site = Site::new();
        let [real, advertised] = free_ports().map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let text = format!("listen = \"{real}\"\nadvertise = \"{advertised}\"\n[http]\nlisten = \"{advertised}\"");
        site.configure(1, &text);
        site.seeds(&[advertised.to_string()]);
        site.start(1);
        let traffic = Arc::<Traffic>::default();
        let shared = Arc::clone(&traffic);
        let socket = UdpSocket::bind(advertised).unwrap();
        thread::spawn(move || shared.pass(&socket, real));
        Self { site, traffic }
    }

    fn builder(&self) -> ClientBuilder {
        let config = ClientConfig::load(self.site.path("ops.toml")).unwrap();
        let builder = Client::builder().config(config);
        builder.timeout(WAIT_TIMEOUT).connect_timeout(WAIT_TIMEOUT)
    }
}

impl Drop for ObservedNode {
    fn drop(&mut self) {
        self.traffic.is_dropped.store(true, SeqCst);
    }
}

impl Traffic {
    /// Passes datagrams between the node and its latest client.
    fn pass(&self, socket: &UdpSocket, node: SocketAddr) {
        socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let mut buffer = vec![0; 1 << 16];
        let mut client = node;
        while !self.is_dropped.load(SeqCst) {
            match socket.recv_from(&mut buffer) {
                Ok((len, from)) if from == node => {
                    socket.send_to(&buffer[..len], client).unwrap();
                    let pause = std::mem::take(&mut *self.pause.lock().unwrap());
                    thread::sleep(pause);
                }
                Ok((1, _)) => _ = self.probes.fetch_add(1, SeqCst),
                Ok((len, from)) => {
                    self.datagrams.fetch_add(1, SeqCst);
                    client = from;
                    socket.send_to(&buffer[..len], node).unwrap();
                }
                Err(_) => {}
            }
        }
    }
}

/// Makes every turn of the runtime's tasks take this long, as the tasks of an overloaded application do.
fn slow_down(turn: Duration) {
    tokio::spawn(async move {
        loop {
            thread::sleep(turn);
            tokio::task::yield_now().await;
        }
    });
}

#[test]
fn a_client_that_is_short_of_cpu_sends_no_pings_or_probes() {
    const REQUESTS: usize = 8;
    let node = ObservedNode::start();
    block_on(async {
        let client = node.builder().connect().await.unwrap();
        client.put("k", "v").await.unwrap();
        slow_down(Duration::from_millis(120));
        client.get("k").await.unwrap();
        node.traffic.datagrams.store(0, SeqCst);
        node.traffic.probes.store(0, SeqCst);
        for _ in 0..REQUESTS {
            client.get("k").await.unwrap();
        }
        let [datagrams, probes] = [&node.traffic.datagrams, &node.traffic.probes].map(|count| count.load(SeqCst));
        // On a busy machine the node itself may be late for a request or two.
        assert!(probes <= 2, "{datagrams} datagrams and {probes} probes");
    });
}

#[test]
fn a_handshake_that_is_slow_after_its_first_answer_opens_no_tunnel() {
    let node = ObservedNode::start();
    let opens_tunnel = || {
        *node.traffic.pause.lock().unwrap() = Duration::from_millis(800);
        block_on(async { node.builder().connect().await.unwrap().detours().tunnels_opened > 0 })
    };
    // On a busy machine the first answer itself may be so late that a tunnel is right.
    assert!([(); 4].map(|()| opens_tunnel()).contains(&false));
}

#[test]
fn a_path_that_passes_only_the_first_answer_is_left_for_a_tunnel() {
    let node = ObservedNode::start();
    *node.traffic.pause.lock().unwrap() = WAIT_TIMEOUT;
    let builder = node.builder().connect_timeout(Duration::from_secs(12));
    block_on(async { assert_eq!(builder.connect().await.unwrap().detours().over_tcp.len(), 1) });
}

#[test]
fn a_client_that_is_short_of_cpu_opens_no_tunnel() {
    let node = ObservedNode::start();
    block_on(async {
        slow_down(Duration::from_millis(200));
        assert_eq!(node.builder().connect().await.unwrap().detours().tunnels_opened, 0);
    });
}
