//! `[http]`: the listeners and limits of the HTTP server.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use ipnet::IpNet;
use serde::Deserialize;

use super::{ConfigError, duration, listener, wrong};

/// `[http]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[expect(clippy::struct_excessive_bools, reason = "independent settings")]
pub struct Http {
    /// The listener of the API and the console.
    pub listen: Option<SocketAddr>,
    /// Whether it uses TLS.
    pub tls: bool,
    /// Whether it may go without TLS on an address other than loopback.
    pub allow_plaintext: bool,
    /// The certificate chain that clients see; `None` = the node's.
    pub certificate: Option<PathBuf>,
    /// Its private key.
    pub key: Option<PathBuf>,
    /// Host names that plaintext listeners serve.
    pub hosts: Vec<String>,
    /// Origins whose pages may call the API, or `*`.
    pub cors_origins: Vec<String>,
    /// Addresses and networks of the proxies whose `X-Forwarded-For` is believed.
    pub trusted_proxies: Vec<String>,
    /// Whether native clients may send their QUIC datagrams through the API's listener.
    pub tunnel: bool,
    /// A listener for metrics and health checks only.
    pub metrics_listen: Option<SocketAddr>,
    /// Whether that one uses TLS.
    pub metrics_tls: bool,
    /// The number of threads; `None` = one for each core.
    pub threads: Option<usize>,
    /// Open connections.
    pub max_connections: usize,
    /// The longest request body.
    pub max_body: ByteSize,
    /// All bodies in transit.
    pub buffer: ByteSize,
    /// The time to execute a request.
    #[serde(deserialize_with = "duration")]
    pub request_timeout: Duration,
    /// How long a client may stall.
    #[serde(deserialize_with = "duration")]
    pub io_timeout: Duration,
    /// How long a connection may stay without a request.
    #[serde(deserialize_with = "duration")]
    pub idle_timeout: Duration,
}

impl Default for Http {
    fn default() -> Self {
        Self {
            listen: None,
            tls: true,
            allow_plaintext: false,
            certificate: None,
            key: None,
            hosts: Vec::new(),
            cors_origins: Vec::new(),
            trusted_proxies: Vec::new(),
            tunnel: true,
            metrics_listen: None,
            metrics_tls: true,
            threads: None,
            max_connections: 4_096,
            max_body: ByteSize::mib(16),
            buffer: ByteSize::mib(32),
            request_timeout: Duration::from_secs(5),
            io_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(75),
        }
    }
}

impl Http {
    /// The networks of [`Http::trusted_proxies`].
    pub fn proxy_networks(&self) -> Vec<IpNet> {
        self.trusted_proxies.iter().filter_map(|text| network(text)).collect()
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        listener::check_plaintext("http.tls", self.listen, self.tls || self.allow_plaintext)?;
        listener::check_pair("http.certificate", [self.certificate.as_deref(), self.key.as_deref()])?;
        let is_name = |host: &&String| {
            !host.is_empty()
                && host
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
        };
        if let Some(host) = self.hosts.iter().find(|host| !is_name(host)) {
            let message = format!("{host:?} is not a host name; write it without scheme, port or wildcard");
            return wrong("http.hosts", message);
        }
        if let Some(origin) = self
            .cors_origins
            .iter()
            .find(|origin| *origin != "*" && !is_origin(origin))
        {
            let message = format!(
                "{origin:?} is not an origin; write it as \"https://app.example.com\", with no path or default port"
            );
            return wrong("http.cors_origins", message);
        }
        if let Some(proxy) = self.trusted_proxies.iter().find(|proxy| network(proxy).is_none()) {
            let message = format!("{proxy:?} is not an IP address or a network such as \"10.0.0.0/8\"");
            return wrong("http.trusted_proxies", message);
        }
        if self.metrics_listen.is_some_and(|address| address.port() != 0) && self.metrics_listen == self.listen {
            let message = "must differ from `listen`; leave it out to serve metrics there";
            return wrong("http.metrics_listen", message);
        }
        if self.threads.is_some_and(|threads| !(1..=256).contains(&threads)) {
            return wrong(
                "http.threads",
                "must be 1 to 256; leave it out for one thread for each core",
            );
        }
        if !(1..=1_000_000).contains(&self.max_connections) {
            return wrong("http.max_connections", "must be 1 to 1000000");
        }
        if !(ByteSize::kib(4)..=ByteSize::gib(1)).contains(&self.max_body) {
            return wrong("http.max_body", "must be \"4KiB\" to \"1GiB\"");
        }
        if !(ByteSize::mib(1)..=ByteSize::gib(64)).contains(&self.buffer) {
            return wrong("http.buffer", "must be \"1MiB\" to \"64GiB\"");
        }
        if !(Duration::from_millis(10)..=Duration::from_mins(1)).contains(&self.request_timeout) {
            return wrong("http.request_timeout", "must be \"10ms\" to \"1m\"");
        }
        for (key, timeout) in [
            ("http.io_timeout", self.io_timeout),
            ("http.idle_timeout", self.idle_timeout),
        ] {
            if !(Duration::from_secs(1)..=Duration::from_hours(1)).contains(&timeout) {
                return wrong(key, "must be \"1s\" to \"1h\"");
            }
        }
        Ok(())
    }
}

fn network(text: &str) -> Option<IpNet> {
    text.parse()
        .ok()
        .or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

/// Whether a browser could send this as `Origin`.
fn is_origin(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
    text.split_once("://").is_some_and(|(scheme, authority)| {
        let port = authority.rsplit_once(':').map(|(_, port)| port);
        let has_default_port = matches!((scheme, port), ("http", Some("80")) | ("https", Some("443")));
        !has_default_port
            && [scheme, authority]
                .iter()
                .all(|part| !part.is_empty() && part.bytes().all(is_plain))
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::config::Config;

    fn verdict(section: &str) -> String {
        let config = Config::parse(Path::new("node.toml"), &format!("[http]\n{section}"));
        let checked = config.and_then(|config| config.validate());
        checked.map_or_else(|error| error.to_string(), |()| "ok".to_owned())
    }

    #[test]
    fn plaintext_needs_loopback_or_consent() {
        assert_eq!(verdict("listen = \"[::1]:80\"\ntls = false"), "ok");
        assert_eq!(verdict("listen = \"0.0.0.0:80\""), "ok");
        let open = "listen = \"0.0.0.0:80\"\ntls = false";
        assert!(verdict(open).starts_with("http.tls: without TLS"));
        assert_eq!(verdict(&format!("{open}\nallow_plaintext = true")), "ok");
    }

    #[test]
    fn mistakes_name_their_key() {
        for (section, key) in [
            ("certificate = \"a.pem\"", "http.certificate"),
            ("hosts = [\"cache:80\"]", "http.hosts"),
            (
                "listen = \"127.0.0.1:1\"\nmetrics_listen = \"127.0.0.1:1\"",
                "http.metrics_listen",
            ),
            ("cors_origins = [\"https://app.test/\"]", "http.cors_origins"),
            ("cors_origins = [\"https://app.test:443\"]", "http.cors_origins"),
            ("trusted_proxies = [\"proxy.test\"]", "http.trusted_proxies"),
            ("threads = 0", "http.threads"),
            ("buffer = 1", "http.buffer"),
            ("io_timeout = \"0s\"", "http.io_timeout"),
            ("max_conections = 1", "did you mean `max_connections`"),
        ] {
            assert!(verdict(section).contains(key), "{}", verdict(section));
        }
    }
}
