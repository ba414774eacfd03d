//! A forwarded TCP port, as `ssh -L` and `kubectl port-forward` make one.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread;

/// Forwards a port of its own to a node's, until it is dropped.
pub(super) struct Forwarder {
    pub(super) addr: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    /// The clients' side of each connection.
    accepted: Mutex<Vec<TcpStream>>,
    resets: AtomicUsize,
    is_dropped: AtomicBool,
}

impl Forwarder {
    pub(super) fn to(node: SocketAddr) -> Self {
        Self::start(node, None)
    }

    /// Forwards only the connections whose TLS handshake names `host`, as a proxy that routes by name does.
    pub(super) fn for_host(node: SocketAddr, host: &'static str) -> Self {
        Self::start(node, Some(host))
    }

    fn start(node: SocketAddr, host: Option<&'static str>) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", generation_testkit::ports::free_port())).unwrap();
        let addr = listener.local_addr().unwrap();
        let shared = Arc::<Shared>::default();
        let state = Arc::clone(&shared);
        thread::spawn(move || {
            for client in listener
                .incoming()
                .flatten()
                .take_while(|_| !state.is_dropped.load(SeqCst))
                .filter(|client| host.is_none_or(|host| names(client, host)))
            {
                let Ok(server) = TcpStream::connect(node) else { continue };
                state.accepted.lock().unwrap().push(client.try_clone().unwrap());
                let answers = server.try_clone().unwrap();
                let answered = client.try_clone().unwrap();
                let state = Arc::clone(&state);
                thread::spawn(move || copy(&client, &server));
                thread::spawn(move || {
                    let is_reset = copy(&answers, &answered) == Some(io::ErrorKind::ConnectionReset);
                    state.resets.fetch_add(is_reset.into(), SeqCst);
                });
            }
        });
        Self { addr, shared }
    }

    /// Connections that it has forwarded.
    pub(super) fn connections(&self) -> usize {
        self.shared.accepted.lock().unwrap().len()
    }

    /// Connections that the node has reset, each of which would end `kubectl port-forward`.
    pub(super) fn resets(&self) -> usize {
        self.shared.resets.load(SeqCst)
    }

    /// Breaks the open connections.
    pub(super) fn cut(&self) {
        for client in &*self.shared.accepted.lock().unwrap() {
            // It may have ended.
            let _ = client.shutdown(Shutdown::Both);
        }
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.shared.is_dropped.store(true, SeqCst);
        self.cut();
        drop(TcpStream::connect(self.addr));
    }
}

/// Whether a client's first message has `host`.
fn names(client: &TcpStream, host: &str) -> bool {
    let mut hello = [0; 4_096];
    let len = client.peek(&mut hello).unwrap_or(0);
    hello[..len].windows(host.len()).any(|bytes| bytes == host.as_bytes())
}

/// Copies until `from` ends, and returns the error of reading it. What `to` does not take is discarded.
fn copy(mut from: &TcpStream, mut to: &TcpStream) -> Option<io::ErrorKind> {
    let (mut buffer, _) = (vec![0; 64 << 10], to.set_nodelay(true));
    loop {
        match io::Read::read(&mut from, &mut buffer) {
            Ok(len @ 1..) => drop(io::Write::write_all(&mut to, &buffer[..len])),
            end => {
                let _ = to.shutdown(Shutdown::Write);
                return end.err().map(|error| error.kind());
            }
        }
    }
}
