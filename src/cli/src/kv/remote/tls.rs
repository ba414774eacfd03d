//! TLS connections to a Redis server.
//!
//! The crate `redis` verifies a certificate only against the host that it dials. A cluster announces IP addresses, and its certificates
//! often have only names, so the connection is made here. The crate still encodes the commands and parses the replies.

use std::io::{self, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use generation_proto::text_file::without_byte_order_marks;
use redis::{ConnectionLike, Parser, RedisConnectionInfo, RedisResult, Value};
use rustls::client::WebPkiServerVerifier;
use rustls::{CertificateError, ClientConnection, RootCertStore, StreamOwned};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};

use super::pinned::Pinned;
use crate::Failure;

pub(super) type Stream = StreamOwned<ClientConnection, TcpStream>;

/// The options for a `rediss://` URL.
#[derive(Debug, clap::Args)]
pub(crate) struct TlsOptions {
    /// Redis: the certificate authority of a rediss:// server, or its self-signed certificate [default: the system's].
    #[arg(long = "redis-ca", value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Redis: accept certificates for this name, instead of the address of each node (repeatable).
    #[arg(long = "redis-server-name", value_name = "NAME")]
    server_names: Vec<String>,
    /// Redis: a client certificate for a rediss:// server.
    #[arg(long = "redis-cert", value_name = "FILE", requires = "private_key")]
    certificate: Option<PathBuf>,
    /// Redis: the private key of that certificate.
    #[arg(long = "redis-key", value_name = "FILE", requires = "certificate")]
    private_key: Option<PathBuf>,
}

impl TlsOptions {
    pub(crate) fn is_given(&self) -> bool {
        self.ca.is_some() || self.certificate.is_some() || !self.server_names.is_empty()
    }
}

/// Whom to trust, and who this client is.
#[derive(Clone)]
pub(super) struct Tls {
    config: Arc<rustls::ClientConfig>,
    /// The host in the URL.
    host: String,
    /// `--redis-server-name`.
    names: Vec<ServerName<'static>>,
}

impl Tls {
    /// Reads the files. `host` is that of the URL.
    pub(super) fn new(host: &str, options: &TlsOptions) -> Result<Self, Failure> {
        let mut roots = RootCertStore::empty();
        let certificates: Vec<CertificateDer<'static>> = options
            .ca
            .as_deref()
            .map_or(Ok(Vec::new()), |path| read_all(path, "certificate"))?;
        roots.add_parsable_certificates(certificates.iter().cloned());
        if options.ca.is_none() {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let roots = Arc::new(roots);
        let provider = Arc::new(generation_client::crypto_provider());
        let builder = rustls::ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .expect("invariant: the provider supports the default versions");
        let builder = match WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), provider).build() {
            Ok(usual) => builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(Pinned { certificates, usual })),
            // There is no authority, so every server is refused.
            Err(_) => builder.with_root_certificates(roots),
        };
        let config = match options.certificate.as_deref().zip(options.private_key.as_deref()) {
            Some((certificate, key)) => {
                let chain: Vec<CertificateDer<'_>> = read_all(certificate, "certificate")?;
                let mut keys: Vec<PrivateKeyDer<'_>> = read_all(key, "private key")?;
                let config = builder.with_client_auth_cert(chain, keys.swap_remove(0));
                config.map_err(|error| Failure::usage(format!("{}: {error}", key.display())))?
            }
            None => builder.with_no_client_auth(),
        };
        let names = options.server_names.iter().map(|name| {
            let invalid = |_| Failure::usage(format!("--redis-server-name: {name:?} is not a host name"));
            ServerName::try_from(name.clone()).map_err(invalid)
        });
        Ok(Self {
            config: Arc::new(config),
            host: host.to_owned(),
            names: names.collect::<Result<_, _>>()?,
        })
    }

    /// Connects to a node, authenticates, and selects the database.
    pub(super) fn connect(
        &self,
        address: (&str, u16),
        settings: &RedisConnectionInfo,
        timeout: Duration,
    ) -> RedisResult<Connection> {
        let mut connection = Connection {
            stream: self.verified(address, timeout)?,
            parser: Parser::new(),
            database: settings.db(),
        };
        if let Some(password) = settings.password() {
            let mut command = redis::cmd("AUTH");
            command.arg(settings.username()).arg(password).exec(&mut connection)?;
        }
        if settings.db() != 0 {
            redis::cmd("SELECT").arg(settings.db()).exec(&mut connection)?;
        }
        Ok(connection)
    }

    /// A stream to a node whose certificate has one of the given names. Without any, those are the node's host and that of the URL.
    pub(super) fn verified(&self, (host, port): (&str, u16), timeout: Duration) -> io::Result<Stream> {
        let mut names = self.names.clone();
        if names.is_empty() {
            let hosts = [host, &self.host].map(|host| ServerName::try_from(host.to_owned()));
            names.extend(hosts.into_iter().flatten());
            names.dedup();
        }
        let mut last = io::Error::other("its address is not a host name");
        for name in names {
            let connection = ClientConnection::new(Arc::clone(&self.config), name).map_err(io::Error::other)?;
            let mut stream = StreamOwned::new(connection, dial((host, port), timeout)?);
            match handshake(&mut stream) {
                Err(error) if is_other_name(&error) => last = error,
                result => return result.map(|()| stream),
            }
        }
        Err(last)
    }
}

/// A TLS connection to one node. After an error it must not be used again.
pub(super) struct Connection {
    stream: Stream,
    parser: Parser,
    database: i64,
}

impl Connection {
    fn send(&mut self, commands: &[u8]) -> io::Result<()> {
        self.stream.write_all(commands)?;
        self.stream.flush()
    }
}

impl ConnectionLike for Connection {
    fn req_packed_command(&mut self, command: &[u8]) -> RedisResult<Value> {
        self.send(command)?;
        self.parser.parse_value(&mut self.stream)
    }

    fn req_packed_commands(&mut self, commands: &[u8], offset: usize, count: usize) -> RedisResult<Vec<Value>> {
        self.send(commands)?;
        let replies = (0..offset + count).map(|_| self.parser.parse_value(&mut self.stream));
        Ok(replies.collect::<RedisResult<Vec<_>>>()?.split_off(offset))
    }

    fn get_db(&self) -> i64 {
        self.database
    }

    fn check_connection(&mut self) -> bool {
        redis::cmd("PING").exec(self).is_ok()
    }

    fn is_open(&self) -> bool {
        self.stream.sock.peer_addr().is_ok()
    }
}

/// The items of a PEM file. There is at least one.
fn read_all<T: PemObject>(path: &Path, what: &str) -> Result<Vec<T>, Failure> {
    let bytes = std::fs::read(path).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
    let items = T::pem_slice_iter(&without_byte_order_marks(&bytes)).collect::<Result<Vec<_>, _>>();
    let items = items.ok().filter(|items| !items.is_empty());
    items.ok_or_else(|| Failure::usage(format!("{}: it contains no {what} in PEM form", path.display())))
}

pub(super) fn dial(address: (&str, u16), timeout: Duration) -> io::Result<TcpStream> {
    let mut last = io::Error::other("its name has no address");
    for address in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, timeout) {
            Ok(socket) => {
                socket.set_nodelay(true)?;
                socket.set_read_timeout(Some(timeout))?;
                socket.set_write_timeout(Some(timeout))?;
                return Ok(socket);
            }
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn handshake(stream: &mut Stream) -> io::Result<()> {
    while stream.conn.is_handshaking() {
        stream.conn.complete_io(&mut stream.sock)?;
    }
    Ok(())
}

/// Whether a handshake has failed only because the certificate is for other names.
fn is_other_name(error: &io::Error) -> bool {
    use CertificateError::{NotValidForName, NotValidForNameContext};
    matches!(
        error.get_ref().and_then(|cause| cause.downcast_ref()),
        Some(rustls::Error::InvalidCertificate(
            NotValidForName | NotValidForNameContext { .. }
        ))
    )
}
