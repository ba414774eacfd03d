//! The TLS configuration of a listener, which may depend on the client.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::ClientHello;

/// Selects the TLS configuration for a client by its first message.
pub type SelectTls = Arc<dyn Fn(&ClientHello<'_>) -> Arc<ServerConfig> + Send + Sync>;
