//! The pipes of one client connection: one for each set of credentials that its requests present, and behind a proxy for each client.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use rustls::pki_types::CertificateDer;
use subtle::ConstantTimeEq as _;

use crate::backend::Credentials;
use crate::error::ApiError;
use crate::mutex::lock;
use crate::pipe::{Exchange, Pipe};
use crate::proxies::Forwarded;

/// Credentials whose pipes a connection keeps open. A proxy may send many.
const MAX_PIPES: usize = 16;

/// Who sent a request on a connection.
#[derive(Clone)]
pub(crate) struct Sender {
    token: Option<Arc<str>>,
    address: SocketAddr,
}

/// A pipe, and for whom it was opened.
type TokenPipe = (Sender, Arc<Pipe>);

/// A connection's pipes. Every request carries them as an extension.
pub(crate) struct Pipes {
    exchange: Arc<Exchange>,
    address: SocketAddr,
    certificates: Option<Vec<CertificateDer<'static>>>,
    /// The most recently opened last.
    kept: Mutex<Vec<TokenPipe>>,
}

impl Pipes {
    pub(crate) fn new(
        exchange: Arc<Exchange>,
        address: SocketAddr,
        certificates: Option<Vec<CertificateDer<'static>>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            exchange,
            address,
            certificates,
            kept: Mutex::default(),
        })
    }

    /// The connection's pipe for a token, or for its certificate. A pipe that the node has closed is replaced, which authenticates again.
    pub(crate) fn pipe(&self, token: Option<&str>, forwarded: Option<Forwarded>) -> Result<TokenPipe, ApiError> {
        let address = forwarded.map_or(self.address, |Forwarded(client)| (client, 0).into());
        let mut pipes = lock(&self.kept);
        pipes.retain(|(_, pipe)| !pipe.is_closed());
        let matches = |(known, _): &&TokenPipe| match (&known.token, token) {
            _ if known.address != address => false,
            (Some(known), Some(token)) => known.as_bytes().ct_eq(token.as_bytes()).into(),
            (known, token) => known.is_none() && token.is_none(),
        };
        if let Some(found) = pipes.iter().find(matches) {
            return Ok(found.clone());
        }
        let token = token.map(Arc::from);
        let sender = Sender { token, address };
        let opened = (sender.clone(), self.open(&sender)?);
        if pipes.len() == MAX_PIPES {
            pipes.remove(0);
        }
        pipes.push(opened.clone());
        Ok(opened)
    }

    /// Opens a pipe that the connection does not keep. A token takes precedence over the certificate.
    pub(crate) fn open(&self, sender: &Sender) -> Result<Arc<Pipe>, ApiError> {
        let credentials = match (sender.token.as_deref(), &self.certificates) {
            (Some(token), _) => Credentials::Token(token.to_owned()),
            (None, Some(chain)) => Credentials::Certificates(chain.clone()),
            (None, None) => {
                let message = "send `Authorization: Bearer TOKEN`, or present a client certificate";
                return Err(ApiError::unauthenticated(message));
            }
        };
        Ok(self.exchange.open(credentials, sender.address))
    }
}
