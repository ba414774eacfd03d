//! A link with delay in front of nodes, which can be cut.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use crate::load::block_on;

/// A datagram that is to leave a socket at some time.
type Delayed = (Instant, Arc<UdpSocket>, SocketAddr, Vec<u8>);

/// Relays datagrams between the advertised port of each node and the one that it listens on, until it is dropped.
pub(super) struct Link {
    loses_replies: Arc<AtomicBool>,
    _stop: oneshot::Sender<()>,
}

#[derive(Clone)]
struct Relay {
    delay: Duration,
    queue: mpsc::UnboundedSender<Delayed>,
    loses_replies: Arc<AtomicBool>,
}

impl Link {
    /// `ports` has the advertised and the real port of each node. The delay applies in each direction.
    pub(super) fn start(ports: Vec<(u16, u16)>, delay: Duration) -> Self {
        let (stop, stopped) = oneshot::channel();
        let (queue, mut delayed) = mpsc::unbounded_channel::<Delayed>();
        let loses_replies = Arc::new(AtomicBool::new(false));
        let relay = Relay {
            delay,
            queue,
            loses_replies: Arc::clone(&loses_replies),
        };
        std::thread::spawn(move || {
            block_on(async {
                for (advertised, real) in ports {
                    tokio::spawn(relay.clone().requests(bind(advertised).await, loopback(real)));
                }
                tokio::spawn(async move {
                    while let Some((due, socket, to, datagram)) = delayed.recv().await {
                        if Instant::now() < due {
                            sleep_until(due).await;
                        }
                        // A datagram may be lost.
                        drop(socket.send_to(&datagram, to).await);
                    }
                });
                stopped.await.unwrap_err();
            });
        });
        Self {
            loses_replies,
            _stop: stop,
        }
    }

    /// Loses all that the nodes answer for some time, while requests still arrive.
    pub(super) fn lose_replies(&self, time: Duration) {
        self.set_loses_replies(true);
        std::thread::sleep(time);
        self.set_loses_replies(false);
    }

    /// Begins or ends the loss of all that the nodes answer.
    pub(super) fn set_loses_replies(&self, is_losing: bool) {
        self.loses_replies.store(is_losing, Ordering::Relaxed);
    }
}

impl Relay {
    /// Forwards what arrives at `front`, from a socket for each sender.
    async fn requests(self, front: Arc<UdpSocket>, node: SocketAddr) {
        let mut backs = HashMap::new();
        let mut buffer = vec![0; 1 << 16];
        loop {
            let (len, sender) = front.recv_from(&mut buffer).await.unwrap();
            if let Entry::Vacant(entry) = backs.entry(sender) {
                let back = Arc::clone(entry.insert(bind(0).await));
                tokio::spawn(self.clone().replies(back, Arc::clone(&front), sender));
            }
            self.send(&backs[&sender], node, &buffer[..len]);
        }
    }

    async fn replies(self, back: Arc<UdpSocket>, front: Arc<UdpSocket>, sender: SocketAddr) {
        let mut buffer = vec![0; 1 << 16];
        loop {
            let len = back.recv(&mut buffer).await.unwrap();
            if !self.loses_replies.load(Ordering::Relaxed) {
                self.send(&front, sender, &buffer[..len]);
            }
        }
    }

    fn send(&self, socket: &Arc<UdpSocket>, to: SocketAddr, datagram: &[u8]) {
        drop(
            self.queue
                .send((Instant::now() + self.delay, Arc::clone(socket), to, datagram.to_vec())),
        );
    }
}

fn loopback(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

async fn bind(port: u16) -> Arc<UdpSocket> {
    Arc::new(UdpSocket::bind(loopback(port)).await.unwrap())
}
