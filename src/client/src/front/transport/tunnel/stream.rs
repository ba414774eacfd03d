//! The TCP connection of a tunnel. Its TLS is that of a QUIC connection but for the ALPN: both sides show their certificates.
//! The server name is only for proxies that route by it. A relay is known by its certificate.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use generation_proto::close_code;
use generation_proto::tunnel::{ALPN, MAX_FRAME_LEN, TunnelFrame};
use rustls::pki_types::{DnsName, ServerName};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::socket::Queues;
use crate::core::error::ConnectError;
use crate::front::transport::quic::{SERVER_NAME, client_certificate_alert};
use crate::front::transport::revocations::{REVOKED, Revocations, Serial};
use crate::front::transport::tls::{Identity, Refused};

/// How long the relay may be silent after something was sent, before it is pinged.
const PING_AFTER: Duration = Duration::from_secs(1);
/// Unanswered pings after which the connection is given up.
const MAX_PINGS: u32 = 3;
/// How long the relay may take to close its side, or to say why it has.
const LINGER: Duration = Duration::from_secs(2);

/// The node at the other end of a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Relay {
    pub(crate) node: u64,
    /// The TCP address that has led to it.
    pub(crate) addr: SocketAddr,
}

/// A connection whose relay has accepted the client.
pub(crate) struct Stream {
    pub(crate) relay: Relay,
    tls: TlsStream<TcpStream>,
    certificate: Serial,
    revocations: Revocations,
    /// Received bytes that are not yet taken as frames.
    unread: Vec<u8>,
}

impl Stream {
    /// Connects, without a timeout. The error is `None` if no node that runs was found, and otherwise says why it relays nothing.
    pub(crate) async fn open(
        addr: SocketAddr,
        host: Option<DnsName<'static>>,
        identity: &Identity,
        revocations: &Revocations,
    ) -> Result<Self, Option<ConnectError>> {
        let refused = Refused::default();
        let failed = |error: io::Error| explain(addr, &error, &refused);
        let tcp = connect(addr).await.map_err(failed)?;
        let mut config = identity.tls(None, refused.clone())?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        let host = host.unwrap_or_else(|| DnsName::try_from(SERVER_NAME).expect("invariant: it is a valid name"));
        let connecting = TlsConnector::from(Arc::new(config)).connect(ServerName::DnsName(host), tcp);
        let mut tls = connecting.await.map_err(failed)?;
        if tls.get_ref().1.alpn_protocol() != Some(ALPN) {
            return Err(Some(not_offered(addr)));
        }
        let certificate = Serial::of(tls.get_ref().1.peer_certificates().unwrap_or_default());
        revocations.check(&addr.to_string(), &certificate)?;
        let mut unread = Vec::with_capacity(2 * MAX_FRAME_LEN);
        loop {
            let mut rest = &unread[..];
            match TunnelFrame::take(&mut rest) {
                Ok(Some(TunnelFrame::Ready { node })) => {
                    unread.drain(..unread.len() - rest.len());
                    let relay = Relay { node, addr };
                    return Ok(Self {
                        relay,
                        tls,
                        certificate,
                        revocations: revocations.clone(),
                        unread,
                    });
                }
                Ok(Some(TunnelFrame::Close { code, reason })) => return Err(refusal(addr, code, reason)),
                Ok(None) => {}
                Ok(Some(_)) | Err(_) => return Err(Some(not_offered(addr))),
            }
            if tls.read_buf(&mut unread).await.map_err(failed)? == 0 {
                return Err(None);
            }
        }
    }

    /// Serves the queues until they are finished or the connection ends, and returns why it did.
    pub(crate) async fn carry(self, queues: &Queues) -> String {
        let (reader, mut writer) = tokio::io::split(self.tls);
        let is_owed = AtomicBool::new(false);
        let sending = async {
            let mut frames = Vec::new();
            while queues.take(&mut frames).await {
                is_owed.store(true, Relaxed);
                writer.write_all(&frames).await?;
                writer.flush().await?;
            }
            writer.shutdown().await
        };
        let sending = async {
            let sent = sending.await;
            sleep(LINGER).await;
            sent.map_or_else(|error| error.to_string(), |()| "it is not needed".to_owned())
        };
        tokio::select! {
            reason = sending => reason,
            reason = receive(reader, self.unread, queues, &is_owed) => reason,
            () = self.revocations.revoked(&self.certificate) => REVOKED.to_owned(),
        }
    }
}

/// Opens a TCP connection in which little waits, so that a short request does not queue behind megabytes of another connection.
async fn connect(addr: SocketAddr) -> io::Result<TcpStream> {
    let tcp = TcpStream::connect(addr).await?;
    tcp.set_nodelay(true)?;
    // A sandbox's kernel may lack the option. It does not limit the bytes in flight.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(&tcp).set_tcp_notsent_lowat(super::socket::UNSENT_BYTES as u32);
    Ok(tcp)
}

/// Delivers datagrams until the connection ends. `is_owed`: something was sent since the relay was last heard.
async fn receive(
    mut reader: impl AsyncRead + Unpin,
    mut unread: Vec<u8>,
    queues: &Queues,
    is_owed: &AtomicBool,
) -> String {
    let mut pings = 0;
    loop {
        let mut rest = &unread[..];
        loop {
            match TunnelFrame::take(&mut rest) {
                Ok(Some(TunnelFrame::Datagram { node, payload })) => queues.deliver(node, payload).await,
                Ok(Some(TunnelFrame::Close { reason, .. })) => return reason.to_owned(),
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(error) => return error.to_string(),
            }
        }
        unread.drain(..unread.len() - rest.len());
        match timeout(PING_AFTER, reader.read_buf(&mut unread)).await {
            Ok(Ok(0)) => return "the relay has closed it".to_owned(),
            Ok(Ok(_)) => {
                is_owed.store(false, Relaxed);
                pings = 0;
            }
            Ok(Err(error)) => return error.to_string(),
            Err(_) if pings == MAX_PINGS => return "the relay stopped responding".to_owned(),
            Err(_) if is_owed.load(Relaxed) => {
                queues.ping();
                pings += 1;
            }
            Err(_) => {}
        }
    }
}

fn explain(addr: SocketAddr, error: &io::Error, refused: &Refused) -> Option<ConnectError> {
    let peer = addr.to_string();
    if let Some(reason) = refused.lock().unwrap_or_else(PoisonError::into_inner).take() {
        return Some(ConnectError::ServerCertificate { peer, reason });
    }
    let reason = match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::AlertReceived(alert) => client_certificate_alert(u8::from(*alert).into()),
        _ => None,
    };
    Some(reason.map_or_else(
        || not_offered(addr),
        |reason| ConnectError::ClientCertificate {
            peer,
            reason: reason.to_owned(),
        },
    ))
}

fn refusal(addr: SocketAddr, code: u32, reason: &str) -> Option<ConnectError> {
    match code {
        close_code::UNAUTHORIZED => Some(ConnectError::ClientCertificate {
            peer: addr.to_string(),
            reason: reason.to_owned(),
        }),
        close_code::SHUTTING_DOWN => None,
        _ => Some(no_tunnel(addr, reason)),
    }
}

fn not_offered(addr: SocketAddr) -> ConnectError {
    let reason = "`http.tunnel` is off, the node is older than 0.8.0, or this is not a node's own HTTP port";
    no_tunnel(addr, reason)
}

fn no_tunnel(addr: SocketAddr, reason: &str) -> ConnectError {
    ConnectError::Unreachable {
        peer: addr.to_string(),
        reason: format!("no connection over UDP, and no tunnel over TCP ({reason})"),
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_kernel_queues_little_for_a_relay_that_does_not_read() {
        let relay = tokio::net::TcpSocket::new_v4().unwrap();
        relay.set_recv_buffer_size(32 << 10).unwrap();
        relay.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let relay = relay.listen(1).unwrap();
        let tcp = connect(relay.local_addr().unwrap()).await.unwrap();
        tcp.writable().await.unwrap();
        let queued_bytes: usize = std::iter::from_fn(|| tcp.try_write(&[7; 1 << 14]).ok()).sum();
        assert!((1..512 << 10).contains(&queued_bytes), "{queued_bytes}");
    }
}
