//! A server that speaks Redis's protocol: its URL, its connections, and the primaries of its cluster.
//!
//! No message made here holds the URL or its password. A server is named by host and port.

mod pinned;
mod same_cluster;
mod tls;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use redis::{
    ConnectionAddr, ConnectionInfo, ConnectionLike, ErrorKind, FromRedisValue, IntoConnectionInfo as _, Pipeline,
    ProtocolVersion, RedisError, RedisResult, Value,
};

use self::tls::Tls;
pub(crate) use self::tls::TlsOptions;
use crate::{Exit, Failure};

const URL_FORM: &str = "expected redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE], or rediss:// for TLS; percent-encode `/`, `?` and `#` in a password";

/// The variable that may hold a server's password.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";
const PASSWORD_ADVICE: &str = "; check the user and password in the URL, or the password in REDISCLI_AUTH";

/// A host and a port.
pub(crate) type Address = (String, u16);

/// The primary of each range of slots, by its first and last slot.
pub(crate) type Slots = BTreeMap<(u16, u16), Address>;

/// The databases of a server that have keys.
pub(crate) type Keyspace = BTreeSet<u32>;

/// What a server is to the command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// A Redis that is read.
    Source,
    /// A Redis that is written.
    Target,
}

impl Role {
    const fn permission_advice(self) -> &'static str {
        match self {
            Self::Source => {
                "; the user needs every key, and the commands CLUSTER, INFO, SELECT, SCAN, STRLEN, TYPE, GET and PTTL; without \
                 --skip-collections also HSCAN, SSCAN, ZSCAN, LRANGE, XRANGE, XINFO and XPENDING"
            }
            Self::Target => "; the user needs every key, and the commands CLUSTER, INFO, SELECT, RESTORE and FLUSHDB",
        }
    }
}

/// The argument, if it is meant as a URL. One with an unknown scheme is too, so that no error about a file shows its password.
pub(crate) fn url(argument: &Path) -> Option<String> {
    let text = argument.to_string_lossy();
    (text.contains("://") && !argument.exists()).then(|| text.into_owned())
}

/// How to reach the server and the other nodes of its cluster.
#[derive(Clone)]
pub(crate) struct Server {
    info: ConnectionInfo,
    role: Role,
    /// The address in the URL.
    pub(crate) address: Address,
    /// The database in the URL.
    pub(crate) database: Option<u32>,
    tls: Option<Tls>,
    timeout: Duration,
}

impl Server {
    /// Checks the URL and reads the files. It does not connect.
    pub(crate) fn new(url: &str, role: Role, options: &TlsOptions, timeout: Duration) -> Result<Self, Failure> {
        let invalid = || Failure::usage(format!("the URL is not valid: {URL_FORM}"));
        let parsed = redis::parse_redis_url(url).ok_or_else(invalid)?;
        // With one of these, a part of the password may have been taken for the address.
        if parsed.query().is_some() || parsed.fragment().is_some() {
            return Err(invalid());
        }
        let database = Some(parsed.path().trim_matches('/')).filter(|path| !path.is_empty());
        let database = database.map(str::parse).transpose().map_err(|_| invalid())?;
        let info = parsed.into_connection_info().map_err(|_| invalid())?;
        let (address, tls) = match info.addr() {
            ConnectionAddr::Tcp(..) if options.is_given() => {
                return Err(Failure::usage(
                    "certificates need a rediss:// URL: redis:// does not use TLS",
                ));
            }
            ConnectionAddr::Tcp(host, port) => ((host.clone(), *port), None),
            ConnectionAddr::TcpTls { host, port, .. } => ((host.clone(), *port), Some(Tls::new(host, options)?)),
            _ => return Err(invalid()),
        };
        let mut settings = info
            .redis_settings()
            .clone()
            .set_protocol(ProtocolVersion::RESP2)
            .set_skip_set_lib_name();
        if let Ok(password) = std::env::var(PASSWORD_VARIABLE)
            && settings.password().is_none()
            && !password.is_empty()
        {
            settings = settings.set_password(password);
        }
        Ok(Self {
            info: info.set_redis_settings(settings),
            role,
            address,
            database,
            tls,
            timeout,
        })
    }

    /// Connects to a node, with a database selected.
    pub(crate) fn connect(&self, address: &Address, database: u32) -> Result<Link, Failure> {
        let connected = self.open(address, database);
        Ok(Link {
            server: self.clone(),
            address: address.clone(),
            connection: connected.map_err(|error| self.failure(address, "connecting", &error))?,
        })
    }

    /// The slots of the server's cluster, if it is in one, and every primary.
    pub(crate) fn primaries(&self) -> Result<(Option<Slots>, BTreeSet<Address>), Failure> {
        let slots = self.connect(&self.address, 0)?.slots()?;
        let primaries = match &slots {
            Some(slots) => slots.values().cloned().collect(),
            None => [self.address.clone()].into(),
        };
        Ok((slots, primaries))
    }

    /// Opens a stream of bytes to a node. Nothing has been sent on it.
    pub(crate) fn dial(&self, (host, port): &Address) -> io::Result<Box<dyn Socket>> {
        Ok(match &self.tls {
            Some(tls) => Box::new(tls.verified((host, *port), self.timeout)?),
            None => Box::new(tls::dial((host, *port), self.timeout)?),
        })
    }

    /// The `AUTH` of the URL's user, if there is a password.
    pub(crate) fn authentication(&self) -> Option<redis::Cmd> {
        let settings = self.info.redis_settings();
        Some(
            redis::cmd("AUTH")
                .arg(settings.username())
                .arg(settings.password()?)
                .clone(),
        )
    }

    fn open(&self, (host, port): &Address, database: u32) -> RedisResult<Box<dyn ConnectionLike + Send>> {
        let settings = self.info.redis_settings().clone().set_db(database.into());
        if let Some(tls) = &self.tls {
            return Ok(Box::new(tls.connect((host, *port), &settings, self.timeout)?));
        }
        let info = self.info.clone().set_redis_settings(settings);
        let client = redis::Client::open(info.set_addr(ConnectionAddr::Tcp(host.clone(), *port)))?;
        let connection = client.get_connection_with_timeout(self.timeout)?;
        connection.set_read_timeout(Some(self.timeout))?;
        connection.set_write_timeout(Some(self.timeout))?;
        Ok(Box::new(connection))
    }

    /// The failure of a step, which messages call `what`.
    pub(crate) fn failure(&self, address: &Address, what: &str, error: &RedisError) -> Failure {
        let mut text = error.to_string();
        // A server may repeat the arguments of a command that it refuses.
        if let Some(password) = self
            .info
            .redis_settings()
            .password()
            .filter(|password| !password.is_empty())
        {
            text = text.replace(password, "***");
        }
        let (exit, advice) = match (error.kind(), error.code()) {
            (ErrorKind::AuthenticationFailed, _) | (_, Some("NOAUTH" | "WRONGPASS")) => {
                (Exit::Rejected, PASSWORD_ADVICE)
            }
            (_, Some("NOPERM")) => (Exit::Rejected, self.role.permission_advice()),
            (_, Some("MOVED" | "ASK")) => (
                Exit::Unavailable,
                "; slots are moving: run the command when that has ended",
            ),
            (ErrorKind::InvalidClientConfig, _) => (Exit::Usage, ""),
            _ if text.contains("UnknownIssuer") => (
                Exit::Unavailable,
                "; name the server's certificate authority with --redis-ca",
            ),
            _ if text.contains("not valid for name") => (
                Exit::Unavailable,
                "; pass a name that the certificate has with --redis-server-name",
            ),
            _ if error.is_timeout() && self.tls.is_some() => (
                Exit::Unavailable,
                "; no answer within --timeout; a server without TLS needs redis://",
            ),
            _ if error.is_timeout() => (Exit::Unavailable, "; no answer within --timeout"),
            _ if error.is_connection_dropped() && !error.is_connection_refusal() && self.tls.is_none() => {
                (Exit::Unavailable, "; a server with TLS needs rediss://")
            }
            _ => (Exit::Unavailable, ""),
        };
        let text: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
        refusal(exit, address, &format!("{what} failed: {text}{advice}"))
    }
}

/// A connection's bytes, with or without TLS.
pub(crate) trait Socket: Read + Write + Send {
    fn tcp(&self) -> &TcpStream;
}

impl Socket for TcpStream {
    fn tcp(&self) -> &TcpStream {
        self
    }
}

impl Socket for tls::Stream {
    fn tcp(&self) -> &TcpStream {
        &self.sock
    }
}

/// The value of a field in a reply to `INFO`.
pub(crate) fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// Whether a reply to `INFO replication` is that of a replica without its primary.
pub(crate) fn is_cut_off(info: &str) -> bool {
    info_field(info, "master_link_status") == Some("down")
}

/// The failure for a source that [is cut off](is_cut_off).
pub(crate) fn cut_off(address: &Address) -> Failure {
    let problem = "it is a replica that has lost its primary, so it may lack writes: repair its link or name the primary, and run the \
        command again. If the primary is gone for good, send the replica `REPLICAOF NO ONE` first";
    refusal(Exit::Unavailable, address, problem).with_code("stale_replica")
}

/// A failure that is about the node at `address`.
pub(crate) fn refusal(exit: Exit, (host, port): &Address, problem: &str) -> Failure {
    Failure::new(exit, format!("Redis at {}:{port}: {problem}", host.escape_debug())).with_code("redis")
}

/// A connection to one node.
pub(crate) struct Link {
    server: Server,
    address: Address,
    connection: Box<dyn ConnectionLike + Send>,
}

impl Link {
    /// Sends one command, which is its words.
    pub(crate) fn ask<T: FromRedisValue>(&mut self, words: &[&str]) -> Result<T, Failure> {
        self.try_ask(words).map_err(|error| self.failure(words[0], &error))
    }

    /// Sends `commands`, which messages call `what`, and returns each one's result.
    pub(crate) fn ask_all<T: FromRedisValue>(
        &mut self,
        what: &str,
        commands: &mut Pipeline,
    ) -> Result<Vec<RedisResult<T>>, Failure> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        let results = commands.ignore_errors().query(&mut *self.connection);
        results.map_err(|error| self.failure(what, &error))
    }

    /// Sends a command about one key, which messages call `what`. `None`: the key or its group is gone, or it has another type by now.
    pub(crate) fn ask_key<T: FromRedisValue>(
        &mut self,
        what: &str,
        command: &redis::Cmd,
    ) -> Result<Option<T>, Failure> {
        let reply = command.query(&mut *self.connection);
        self.unless_gone(what, reply)
    }

    /// As [`Link::ask_key`], for a reply that has come.
    pub(crate) fn unless_gone<T>(&self, what: &str, reply: RedisResult<T>) -> Result<Option<T>, Failure> {
        match reply {
            Ok(reply) => Ok(Some(reply)),
            Err(error)
                if matches!(error.code(), Some("WRONGTYPE" | "NOGROUP")) || error.detail() == Some("no such key") =>
            {
                Ok(None)
            }
            Err(error) => Err(self.failure(what, &error)),
        }
    }

    pub(crate) fn failure(&self, what: &str, error: &RedisError) -> Failure {
        self.server.failure(&self.address, what, error)
    }

    /// The slots of the node's cluster. `None`: it is a standalone server.
    pub(crate) fn slots(&mut self) -> Result<Option<Slots>, Failure> {
        let error = match self.try_ask::<Vec<Vec<Value>>>(&["CLUSTER", "SLOTS"]) {
            Ok(ranges) => {
                let slots: Option<Slots> = ranges.into_iter().map(|range| self.parse_range(range)).collect();
                let slots = slots.filter(|slots| !slots.is_empty());
                let problem = "CLUSTER SLOTS does not list the primaries of its cluster";
                return slots
                    .map(Some)
                    .ok_or_else(|| refusal(Exit::Unavailable, &self.address, problem));
            }
            Err(error) if matches!(error.code(), Some("ERR" | "NOPERM")) => error,
            Err(error) => return Err(self.failure("CLUSTER SLOTS", &error)),
        };
        // A node of a cluster may refuse the command too, and copying it alone would leave keys out. HELLO needs no permission.
        let mut hello: BTreeMap<String, Value> = self.try_ask(&["HELLO", "2"]).unwrap_or_default();
        match hello
            .remove("mode")
            .and_then(|mode| String::from_redis_value(mode).ok())
            .as_deref()
        {
            Some("cluster") => Err(self.failure("CLUSTER SLOTS", &error)),
            Some("sentinel") => Err(refusal(
                Exit::Usage,
                &self.address,
                "it is a Sentinel: name the primary instead",
            )),
            _ => Ok(None),
        }
    }

    /// Whether this node of a cluster is handing slots over.
    pub(crate) fn is_migrating(&mut self) -> Result<bool, Failure> {
        Ok(self.ask::<String>(&["CLUSTER", "NODES"])?.contains("->-"))
    }

    /// Fails if it [is migrating](Self::is_migrating) slots. Their keys could be missed by the scans of both nodes.
    pub(crate) fn check_settled(&mut self) -> Result<(), Failure> {
        if self.is_migrating()? {
            let problem = "slots are moving: run the command when that has ended";
            return Err(refusal(Exit::Unavailable, &self.address, problem));
        }
        Ok(())
    }

    /// Fails if the node is a replica without its primary. One that refuses `INFO` cannot be checked.
    pub(crate) fn check_attached(&mut self) -> Result<(), Failure> {
        match self.try_ask::<String>(&["INFO", "replication"]) {
            Ok(info) if is_cut_off(&info) => Err(cut_off(&self.address)),
            Err(error) if error.is_io_error() => Err(self.failure("INFO", &error)),
            _ => Ok(()),
        }
    }

    pub(crate) fn keyspace(&mut self) -> Result<Keyspace, Failure> {
        let info: String = self.ask(&["INFO", "keyspace"])?;
        let database = |line: &str| line.strip_prefix("db")?.split_once(':')?.0.parse::<u32>().ok();
        Ok(info.lines().filter_map(database).collect())
    }

    pub(crate) fn try_ask<T: FromRedisValue>(&mut self, words: &[&str]) -> RedisResult<T> {
        redis::cmd(words[0]).arg(&words[1..]).query(&mut *self.connection)
    }

    /// Reads the first slot, the last slot and the primary. A node that does not know the host means the one it was reached at.
    fn parse_range(&self, range: Vec<Value>) -> Option<((u16, u16), Address)> {
        fn next<T: FromRedisValue>(values: &mut impl Iterator<Item = Value>) -> Option<T> {
            T::from_redis_value(values.next()?).ok()
        }
        let range = &mut range.into_iter();
        let slots = (next(range)?, next(range)?);
        let primary = &mut next::<Vec<Value>>(range)?.into_iter();
        let host = next::<Option<String>>(primary)?.filter(|host| !host.is_empty());
        Some((slots, (host.unwrap_or_else(|| self.address.0.clone()), next(primary)?)))
    }
}
