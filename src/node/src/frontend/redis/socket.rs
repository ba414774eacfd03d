//! The socket of one Redis connection, with its TLS.

use std::io::{self, BufRead as _};
use std::net::SocketAddr;

use generation_env::tcp::{SocketId, Tcp};
use generation_env::types::identity::Credentials;
use generation_redis::{ConnectionId, Gateway};

use super::tls::{SelectTls, Tls};

/// The reply to a client that begins without TLS. An alert of TLS would reach its user as a reset or a few odd bytes.
const NEEDS_TLS: &[u8] =
    b"-ERR this port speaks TLS, and the client does not: use a rediss:// URL or --tls, and trust the cluster's ca.pem\r\n";

/// Whether a client's first bytes are RESP. No record of TLS begins with a printable character.
pub(super) fn is_resp(bytes: &[u8]) -> bool {
    bytes.first().is_some_and(u8::is_ascii_graphic)
}

/// How a client of a TLS listener has begun.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Opening {
    Silent,
    Tls,
    Resp,
}

pub(super) struct Socket {
    pub(super) id: SocketId,
    pub(super) remote: SocketAddr,
    tls: Option<Box<Tls>>,
    opening: Opening,
    pub(super) is_sending: bool,
}

impl Socket {
    pub(super) fn new(id: SocketId, remote: SocketAddr, tls: Option<SelectTls>) -> Self {
        Self {
            id,
            remote,
            tls: tls.map(|select| Box::new(Tls::new(select))),
            opening: Opening::Silent,
            is_sending: false,
        }
    }

    /// The same under the id that another core has given it.
    pub(super) fn renumbered(self, id: SocketId) -> Self {
        Self { id, ..self }
    }

    /// Whether its bytes are RESP as they arrive.
    pub(super) const fn is_plaintext(&self) -> bool {
        self.tls.is_none()
    }

    /// Whether its TLS handshake has not ended.
    pub(super) fn is_handshaking(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_handshaking())
    }

    /// Whether it has been given no bytes of TLS yet.
    pub(super) fn is_new(&self) -> bool {
        self.opening == Opening::Silent
    }

    /// The certificate that the client has proved to own.
    pub(super) fn certificate(&self) -> Option<Credentials> {
        let chain = self.tls.as_ref()?.established()?.peer_certificates()?;
        Some(Credentials::Certificates(chain.to_vec()))
    }

    /// Gives the gateway what has arrived over TLS. Returns whether that has completed the TLS handshake.
    pub(super) fn received(
        &mut self,
        mut bytes: &[u8],
        connection: ConnectionId,
        gateway: &mut Gateway,
    ) -> io::Result<bool> {
        let tls = self
            .tls
            .as_mut()
            .expect("invariant: plaintext goes straight to the gateway");
        let was_handshaking = tls.is_handshaking();
        if was_handshaking {
            if self.opening == Opening::Silent && !bytes.is_empty() {
                self.opening = if is_resp(bytes) { Opening::Resp } else { Opening::Tls };
            }
            if self.opening == Opening::Resp {
                return Err(io::Error::other("the client does not use TLS"));
            }
        }
        // Also without plaintext, the socket needs its next operations.
        gateway.received(connection, &[]);
        let Some(session) = tls.accept(&mut bytes)? else {
            return Ok(false);
        };
        let mut has_decrypted = false;
        while !bytes.is_empty() && session.read_tls(&mut bytes)? > 0 {
            let state = match session.process_new_packets() {
                Ok(state) => state,
                Err(error) => return Err(tls.fail(error)),
            };
            let mut reader = session.reader();
            while let Ok(plain @ [_, ..]) = reader.fill_buf() {
                let len = plain.len();
                gateway.received(connection, plain);
                reader.consume(len);
                has_decrypted = true;
            }
            if state.peer_has_closed() {
                gateway.ended(connection, false);
            }
        }
        if has_decrypted && gateway.is_rationed() {
            tls.shrink();
        }
        Ok(was_handshaking && !tls.is_handshaking())
    }

    /// Sends the connection's output, unless a send is in progress.
    #[inline]
    pub(super) fn send(&mut self, connection: ConnectionId, gateway: &mut Gateway, tcp: &dyn Tcp) {
        if !self.is_sending && (self.tls.is_some() || gateway.has_output(connection)) {
            self.send_output(connection, gateway, tcp);
        }
    }

    fn send_output(&mut self, connection: ConnectionId, gateway: &mut Gateway, tcp: &dyn Tcp) {
        gateway.take_output(connection, |output| {
            if let Some(tls) = &mut self.tls {
                tls.write(output);
                output.clear();
            } else {
                tcp.send(self.id, output);
                self.is_sending = true;
            }
        });
        if let Some(tls) = &mut self.tls
            && let mut records = tls.take_records()
            && !records.is_empty()
        {
            tcp.send(self.id, &mut records);
            self.is_sending = true;
        }
    }

    pub(super) fn close(self, tcp: &dyn Tcp) {
        if self.opening == Opening::Resp {
            return tcp.close(self.id, NEEDS_TLS);
        }
        tcp.close(self.id, &self.tls.map_or_default(|tls| tls.close()));
    }
}
