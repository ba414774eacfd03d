//! The TLS of one Redis connection. Its configuration depends on the client's first message, so the session begins after that.

use std::io::{self, Write as _};
use std::sync::Arc;

use rustls::server::{Acceptor, ClientHello};
use rustls::{ServerConfig, ServerConnection};

/// Selects the TLS configuration for a client by its first message.
pub(super) type SelectTls = Arc<dyn Fn(&ClientHello<'_>) -> Arc<ServerConfig> + Send + Sync>;

pub(super) enum Tls {
    /// The `ClientHello` has not arrived in full.
    Accepting(Acceptor, SelectTls),
    Session(ServerConnection),
    /// The records that end with the alert. They are kept for the closing of the socket, which would cancel an ordinary send.
    Failed(Vec<u8>),
}

impl Tls {
    pub(super) fn new(select: SelectTls) -> Self {
        Self::Accepting(Acceptor::default(), select)
    }

    /// The session, if its handshake has ended.
    pub(super) fn established(&self) -> Option<&ServerConnection> {
        match self {
            Self::Session(session) if !session.is_handshaking() => Some(session),
            _ => None,
        }
    }

    pub(super) fn is_handshaking(&self) -> bool {
        self.established().is_none()
    }

    /// Returns the session, which is to read the rest of `bytes`. Until there is one, it takes the `ClientHello` from them.
    #[inline]
    pub(super) fn accept(&mut self, bytes: &mut &[u8]) -> io::Result<Option<&mut ServerConnection>> {
        if matches!(self, Self::Accepting(..)) {
            self.read_hello(bytes)?;
        }
        Ok(if let Self::Session(session) = self {
            Some(session)
        } else {
            None
        })
    }

    #[cold]
    fn read_hello(&mut self, bytes: &mut &[u8]) -> io::Result<()> {
        while let Self::Accepting(acceptor, select) = self
            && !bytes.is_empty()
            && acceptor.read_tls(bytes)? > 0
        {
            let Some(accepted) = acceptor.accept().transpose() else {
                continue;
            };
            let session = accepted.and_then(|accepted| {
                let config = select(&accepted.client_hello());
                accepted.into_connection(config)
            });
            match session {
                Ok(mut session) => {
                    // The gateway bounds the output.
                    session.set_buffer_limit(None);
                    *self = Self::Session(session);
                }
                Err((error, mut alert)) => {
                    let mut records = Vec::new();
                    alert
                        .write_all(&mut records)
                        .expect("invariant: a vector takes every write");
                    *self = Self::Failed(records);
                    return Err(io::Error::other(error));
                }
            }
        }
        Ok(())
    }

    /// Frees the memory that a long record has left. rustls does so only at the start of a read.
    pub(super) fn shrink(&mut self) {
        struct Blocked;
        impl io::Read for Blocked {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::ErrorKind::WouldBlock.into())
            }
        }
        if let Self::Session(session) = self {
            let _ = session.read_tls(&mut Blocked);
        }
    }

    /// Encrypts plaintext. Without a session that can only be the reason for closing the connection, which cannot reach the client.
    pub(super) fn write(&mut self, plaintext: &[u8]) {
        if let Self::Session(session) = self {
            let written = session.writer().write_all(plaintext);
            written.expect("invariant: the buffer has no limit");
        }
    }

    /// Takes the session's records that are to be sent.
    pub(super) fn take_records(&mut self) -> Vec<u8> {
        let mut records = Vec::new();
        while let Self::Session(session) = self
            && session.wants_write()
        {
            session
                .write_tls(&mut records)
                .expect("invariant: a vector takes every write");
        }
        records
    }

    /// Ends the session after it has reported `error`.
    #[cold]
    pub(super) fn fail(&mut self, error: rustls::Error) -> io::Error {
        *self = Self::Failed(self.take_records());
        io::Error::other(error)
    }

    /// Returns the last records.
    pub(super) fn close(mut self) -> Vec<u8> {
        match &mut self {
            Self::Accepting(..) => {}
            Self::Session(session) => session.send_close_notify(),
            Self::Failed(records) => return std::mem::take(records),
        }
        self.take_records()
    }
}
