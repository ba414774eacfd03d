//! Turns the server options of `run` and `sweep` into a connector. An option that the target would ignore is an error.

use clap::ValueEnum as _;
use generation_proto::keyspace::DATABASES;

use crate::BenchError;
use crate::cli::{TargetArgs, TargetKind};
use crate::target::Connector;
use crate::target::etcd::EtcdConnector;
use crate::target::generation::GenerationConnector;
use crate::target::http::HttpConnector;
use crate::target::memcached::{MemcachedConnector, MemcachedShards};
use crate::target::native::NativeConnector;
use crate::target::options::{ClientOptions, ReadLevel};
use crate::target::resp::{RespConnector, RespOptions};
use crate::target::tls::TlsFiles;
use crate::target::url::{Service, TargetUrl};

/// Returns the connector that is measured. Nothing is connected yet.
pub fn connector(args: &TargetArgs) -> Result<Box<dyn Connector>, BenchError> {
    let endpoint = Endpoint::new(args).map_err(BenchError::Settings)?;
    endpoint.check(args).map_err(BenchError::Settings)?;
    Ok(endpoint.connector(args))
}

/// Returns the connector that loads keys, with plain writes. It sends no `WAIT`, behind which Valkey 9.1 can leave a pipeline unanswered.
pub fn loader(args: &TargetArgs) -> Result<Box<dyn Connector>, BenchError> {
    connector(&TargetArgs {
        wait_for_replica: false,
        exactly_once: false,
        near_cache: None,
        ..args.clone()
    })
}

/// A target, after its URL and the separate options have been joined.
struct Endpoint {
    kind: TargetKind,
    addrs: Vec<String>,
    path: String,
    tls: Option<TlsFiles>,
    user: Option<String>,
    password: Option<String>,
    options: ClientOptions,
}

fn refuse(is_wrong: bool, message: &str) -> Result<(), String> {
    if is_wrong { Err(message.to_owned()) } else { Ok(()) }
}

impl Endpoint {
    fn new(args: &TargetArgs) -> Result<Self, String> {
        refuse(
            args.addr.iter().any(|addr| addr.contains(['/', '@'])),
            "--addr takes HOST:PORT: pass a URL with --target",
        )?;
        let password = args
            .password_file
            .as_ref()
            .map(|path| match std::fs::read_to_string(path) {
                Ok(password) => Ok(password.trim_start_matches('\u{feff}').trim().to_owned()),
                Err(error) => Err(format!("cannot read the file of --password-file: {error}")),
            });
        let mut tls = TlsFiles {
            ca: args.ca.clone(),
            identity: args.cert.clone().zip(args.key.clone()),
            server_name: args.server_name.clone(),
        };
        let mut endpoint = Self {
            kind: TargetKind::Redis,
            addrs: args.addr.clone(),
            path: String::new(),
            tls: None,
            user: None,
            password: password.transpose()?,
            options: ClientOptions {
                database: args.database.unwrap_or(0),
                reads: args.reads,
                near_cache_mib: args.near_cache,
                get_or_load: args.get_or_load,
                exactly_once: args.exactly_once,
            },
        };
        if !args.target.contains("://") {
            const KINDS: &str = "--target must be a URL, or redis, memcached, generation, generation-client or etcd";
            endpoint.kind = TargetKind::from_str(&args.target, false).map_err(|_| KINDS)?;
            if args.addr.is_empty() {
                endpoint.addrs.push(endpoint.kind.default_addr().to_owned());
            }
            refuse(
                tls.server_name.is_some() && tls.ca.is_none(),
                "--server-name needs --ca, or a URL with TLS",
            )?;
            endpoint.tls = args.ca.is_some().then_some(tls);
            return Ok(endpoint);
        }
        let url: TargetUrl = args.target.parse().map_err(|error| format!("--target: {error}"))?;
        refuse(!args.addr.is_empty(), "the URL has the address: remove --addr")?;
        refuse(
            !url.tls && (tls.ca.is_some() || tls.identity.is_some() || tls.server_name.is_some()),
            "--ca, --cert and --server-name need rediss:// or https://",
        )?;
        refuse(
            url.password.is_some() && endpoint.password.is_some(),
            "the URL has a password: remove it or --password-file",
        )?;
        (endpoint.user, endpoint.password) = match url.password.or(endpoint.password) {
            Some(password) => (url.user, Some(password)),
            // A lone word before the @ is the password.
            None => (None, url.user),
        };
        match url.service {
            Service::Redis(None) => {}
            Service::Redis(Some(database)) => {
                refuse(
                    args.database.is_some_and(|other| other != database),
                    "the URL names another database than --database: remove one",
                )?;
                endpoint.options.database = database;
            }
            Service::Http(path) => (endpoint.kind, endpoint.path) = (TargetKind::Http, path),
        }
        tls.server_name = tls.server_name.or(url.domain);
        (endpoint.addrs, endpoint.tls) = (vec![url.addr], url.tls.then_some(tls));
        Ok(endpoint)
    }

    fn check(&self, args: &TargetArgs) -> Result<(), String> {
        use TargetKind::{Generation, GenerationClient, Http, Redis};

        let ClientOptions {
            database,
            reads,
            near_cache_mib,
            get_or_load,
            exactly_once,
        } = self.options;
        let needs =
            |is_given: bool, kinds: &[TargetKind], message| refuse(is_given && !kinds.contains(&self.kind), message);
        needs(
            args.rate_limit || args.wait_for_replica,
            &[Redis],
            "--rate-limit and --wait-for-replica need a Redis target",
        )?;
        needs(
            self.password.is_some(),
            &[Redis, Http],
            "--password-file needs a Redis or HTTP target",
        )?;
        refuse(args.cluster && self.kind == Http, "--cluster needs a Redis target")?;
        needs(
            database != 0,
            &[Redis, Http, Generation, GenerationClient],
            "this target has no databases: remove --database",
        )?;
        needs(database >= DATABASES, &[Redis], "--database must be 0 to 15")?;
        refuse(
            reads.is_some() && self.kind == Redis,
            "a Redis client cannot choose --reads: use `generation database set N --reads LEVEL`",
        )?;
        let is_default = self.kind == Generation && reads == Some(ReadLevel::Linearizable);
        needs(
            exactly_once || (reads.is_some() && !is_default),
            &[GenerationClient, Http],
            "--reads and --exactly-once need --target generation-client or an HTTP URL",
        )?;
        needs(
            get_or_load,
            &[GenerationClient],
            "--get-or-load needs --target generation-client",
        )?;
        if near_cache_mib.is_some() {
            needs(
                true,
                &[GenerationClient],
                "--near-cache needs --target generation-client",
            )?;
            refuse(
                matches!(reads, None | Some(ReadLevel::Linearizable)),
                "--near-cache needs --reads session or --reads stale:AGE",
            )?;
        }
        Ok(())
    }

    fn connector(self, args: &TargetArgs) -> Box<dyn Connector> {
        let Self {
            kind,
            addrs,
            path,
            tls,
            user,
            password,
            options,
        } = self;
        let addr = addrs[0].clone();
        let config = args.config.clone();
        let database = options.database;
        match kind {
            TargetKind::Etcd => Box::new(EtcdConnector { endpoints: addrs, tls }),
            TargetKind::Redis => RespConnector {
                addr,
                tls,
                cluster: args.cluster,
            }
            .with(RespOptions {
                password,
                user,
                database,
                waits_for_replica: args.wait_for_replica,
                rate_limit: args.rate_limit,
            }),
            TargetKind::Memcached if addrs.len() > 1 => Box::new(MemcachedShards { addrs, tls }),
            TargetKind::Memcached => Box::new(MemcachedConnector { addr, tls }),
            TargetKind::GenerationClient => Box::new(NativeConnector { config, options }),
            TargetKind::Generation => Box::new(GenerationConnector { config, database }),
            TargetKind::Http => Box::new(HttpConnector {
                addr,
                path,
                tls,
                token: password,
                options,
            }),
        }
    }
}
