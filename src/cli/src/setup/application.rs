//! How a Redis application reaches the cluster: its address, its password, and the TLS between them.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use super::host::Host;
use super::listener_certificate::{CHAIN_FILE, KEY_FILE, ListenerCertificate};
use super::password::Password;
use crate::cluster::Preset;
use crate::{Failure, secrets};

/// The file with the URL, in the directory `client`.
pub(super) const URL_FILE: &str = "redis-url";

/// The options of `generation setup` for Redis applications.
#[derive(Debug, clap::Args)]
#[group(skip)]
#[command(next_help_heading = "Redis applications")]
pub(super) struct Options {
    /// Stand in for a Redis server: every database is unsharded and does not evict, there is one shard for each core of a node, and
    /// the application gets a password. Without it, the databases are sharded.
    #[arg(long, conflicts_with_all = ["add", "no_redis"])]
    pub(super) as_redis: bool,
    /// Keep the application's password, which is the one line of this file, or for `-` of standard input. A weak one is refused.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["add", "no_redis"])]
    password_file: Option<PathBuf>,
    /// Leave TLS off the Redis ports. Passwords and data are then readable on the network.
    #[arg(long, conflicts_with_all = ["no_redis", "redis_certificate"])]
    redis_plaintext: bool,
    /// Show Redis clients this certificate chain instead of the node's, such as one that they trust already.
    #[arg(long, value_name = "FILE", requires = "redis_key", conflicts_with = "no_redis")]
    redis_certificate: Option<PathBuf>,
    /// The private key of that certificate.
    #[arg(long, value_name = "FILE", requires = "redis_certificate")]
    redis_key: Option<PathBuf>,
    /// A load balancer in front of the nodes. Its name goes into their certificates, and the first into the URL (repeatable). The
    /// default port is 6379.
    #[arg(long, value_name = "HOST[:PORT]", value_parser = Host::of_redis, conflicts_with = "add")]
    pub(super) load_balancer: Vec<Host>,
}

impl Options {
    /// The keys of the nodes' configuration that follow from them, as `KEY=VALUE`.
    pub(super) fn settings(&self) -> Vec<String> {
        let mut settings = if self.redis_plaintext {
            vec!["redis.tls=false".to_owned(), "redis.allow_plaintext=true".to_owned()]
        } else if self.redis_certificate.is_some() {
            vec![
                format!("redis.certificate={CHAIN_FILE}"),
                format!("redis.key={KEY_FILE}"),
            ]
        } else {
            Vec::new()
        };
        if self.as_redis || self.password_file.is_some() {
            settings.push("access.await_policy=true".to_owned());
        }
        settings
    }
}

/// Where the application connects.
pub(super) struct Endpoint {
    pub(super) host: Host,
    pub(super) is_tls: bool,
}

impl Endpoint {
    /// Its URL. `credentials` goes before the host.
    pub(super) fn url(&self, credentials: &str) -> String {
        let scheme = if self.is_tls { "rediss" } else { "redis" };
        format!("{scheme}://{credentials}{}", self.host)
    }
}

/// The options, with their files read and checked.
pub(super) struct Application<'a> {
    options: &'a Options,
    password: Option<Password>,
    pub(super) certificate: Option<ListenerCertificate>,
    /// `None` without a Redis listener.
    endpoint: Option<Endpoint>,
    is_cache: bool,
}

impl<'a> Application<'a> {
    /// `ca` has the certificate of earlier nodes, if they have one. `first` is the listener of the first node.
    pub(super) fn new(
        options: &'a Options,
        ca: &Path,
        first: Option<&Endpoint>,
        is_cache: bool,
    ) -> Result<Self, Failure> {
        let password = match &options.password_file {
            Some(path) => Some(Password::read(path)?),
            None => options.as_redis.then(Password::new).transpose()?,
        };
        let kept = Some((ca.join(CHAIN_FILE), ca.join(KEY_FILE))).filter(|(chain, _)| chain.exists());
        let files = options
            .redis_certificate
            .clone()
            .zip(options.redis_key.clone())
            .or(kept);
        let certificate = files.map(|(chain, key)| ListenerCertificate::read(&chain, &key));
        let endpoint = first.map(|first| Endpoint {
            host: options.load_balancer.first().unwrap_or(&first.host).clone(),
            is_tls: first.is_tls,
        });
        Ok(Self {
            options,
            password,
            certificate: certificate.transpose()?,
            endpoint,
            is_cache,
        })
    }

    /// What `generation cluster init` is to do for it.
    pub(super) fn preset(&self) -> Preset {
        Preset {
            as_redis: self.options.as_redis,
            password_sha256: self.password.as_ref().map(Password::hash),
        }
    }

    /// The URL with the password, if there is one.
    pub(super) fn url(&self) -> Option<String> {
        let (endpoint, password) = self.endpoint.as_ref().zip(self.password.as_ref())?;
        Some(self.url_with(endpoint, &password.percent_encoded()))
    }

    /// The URL for the output, which has no password that the user has already, or that would reach a log.
    pub(super) fn shown_url(&self, json: bool) -> Option<String> {
        let endpoint = self.endpoint.as_ref()?;
        match &self.password {
            None => Some(self.url_with(endpoint, "TOKEN")),
            Some(password) if password.is_given || !secrets::may_print(json) => {
                Some(self.url_with(endpoint, "PASSWORD"))
            }
            Some(_) => {
                secrets::protect_output();
                self.url()
            }
        }
    }

    fn url_with(&self, endpoint: &Endpoint, password: &str) -> String {
        let database = u8::from(!self.options.as_redis && !self.is_cache);
        format!("{}/{database}", endpoint.url(&format!(":{password}@")))
    }

    /// What is risky about it. `balancers` are the names of the cluster's load balancers.
    pub(super) fn warning(&self, balancers: &[String]) -> Option<String> {
        let endpoint = self.endpoint.as_ref()?;
        if !endpoint.is_tls {
            let warning = "the Redis ports have no TLS, so passwords and data are readable on the network; open them only to \
                hosts and networks that you trust";
            return Some(warning.to_owned());
        }
        let name = balancers.first().unwrap_or(&endpoint.host.name);
        let is_covered = self.certificate.as_ref()?.covers(name);
        (!is_covered).then(|| {
            format!(
                "the certificate of the Redis ports does not name {name}, so clients that connect to that name will refuse it; \
                 --load-balancer gives them another"
            )
        })
    }

    /// The last step of a new cluster, which ends with the URL. `quota` is that of a database for queues, which a cache does not have.
    pub(super) fn last_step(&self, out: &Path, node_count: usize, quota: Option<&str>) -> String {
        let (Some(endpoint), Some(url)) = (&self.endpoint, self.shown_url(false)) else {
            return String::new();
        };
        let mut text = String::new();
        // Writing to a string does not fail.
        if self.options.as_redis {
            text += "\n3. Give the application its new URL.\n\n";
        } else {
            let _ = match quota {
                Some(quota) => writeln!(
                    text,
                    "\n3. Prepare a database for queues. The others are sharded and evict, which --as-redis would change.\n\n   \
                     generation database set 1 --unsharded --policy no-evict --quota {quota}"
                ),
                None => writeln!(text, "\n3. Connect Redis clients, if there are any.\n"),
            };
            if self.password.is_none() {
                text += "   generation access token create app --role client\n";
            }
            text.push('\n');
        }
        if endpoint.is_tls && self.certificate.is_none() {
            let _ = writeln!(
                text,
                "   Redis clients must trust {}.",
                out.join("client/ca.pem").display()
            );
        }
        if node_count >= 3 && self.options.load_balancer.is_empty() {
            text +=
                "   Any node serves the URL. To outlast that node, use the nodes as Sentinels, or a load balancer.\n";
        }
        if self.password.is_some() {
            let file = out.join("client").join(URL_FILE);
            let _ = writeln!(text, "   {} has the URL with its password.", file.display());
        }
        let _ = writeln!(text, "\nThe application's URL: {url}");
        text
    }
}
