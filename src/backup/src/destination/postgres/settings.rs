//! Connection settings from a URL and the `PG*` variables, by the rules of libpq.
//!
//! In a malformed URL any piece may be part of a password, so no error here repeats a name or a value. [`Settings`] has no `Debug`.

use std::collections::BTreeMap;
use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, TargetSessionAttrs};

use super::tls::{Roots, SslMode, TlsSettings};
use crate::Error;
use crate::destination::common::{Env, is_loopback};

/// How long the server may take to answer, or to accept or send the next piece of a `COPY`.
pub(super) const PROGRESS_TIMEOUT: Duration = Duration::from_mins(2);

/// The parameters of a URL, and the variables that stand in for them.
const PARAMETERS: [(&str, Option<&str>); 16] = [
    ("application_name", Some("PGAPPNAME")),
    ("channel_binding", Some("PGCHANNELBINDING")),
    ("connect_timeout", Some("PGCONNECT_TIMEOUT")),
    ("dbname", Some("PGDATABASE")),
    ("host", Some("PGHOST")),
    ("options", Some("PGOPTIONS")),
    ("passfile", Some("PGPASSFILE")),
    ("password", Some("PGPASSWORD")),
    ("port", Some("PGPORT")),
    ("schema", None),
    ("sslcert", Some("PGSSLCERT")),
    ("sslkey", Some("PGSSLKEY")),
    ("sslmode", Some("PGSSLMODE")),
    ("sslrootcert", Some("PGSSLROOTCERT")),
    ("target_session_attrs", Some("PGTARGETSESSIONATTRS")),
    ("user", Some("PGUSER")),
];

/// Ignoring one of these would reach another server than `psql` does, or check it less.
const UNSUPPORTED_VARIABLES: [&str; 6] = [
    "PGHOSTADDR",
    "PGREQUIREAUTH",
    "PGREQUIREPEER",
    "PGSERVICE",
    "PGSSLCRL",
    "PGSSLCRLDIR",
];

const DEFAULT_SCHEMA: &str = "generation";
const DEFAULT_PORT: u16 = 5432;
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// What is percent-encoded when the address is displayed.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Where to connect, and as whom. It displays as a URL without the password.
pub(super) struct Settings {
    /// At least one. They are tried in order.
    pub(super) servers: Vec<Server>,
    pub(super) user: String,
    pub(super) dbname: String,
    pub(super) schema: String,
    pub(super) password: Option<Vec<u8>>,
    pub(super) passfile: Option<PathBuf>,
    pub(super) tls: TlsSettings,
    /// For each server, up to the end of authentication.
    pub(super) connect_timeout: Duration,
    /// What is the same for all servers.
    pub(super) config: Config,
}

pub(super) struct Server {
    /// A name, an address, or the directory of a Unix socket.
    pub(super) host: String,
    pub(super) port: u16,
}

impl Server {
    pub(super) fn is_socket(&self) -> bool {
        self.host.starts_with('/')
    }

    /// The mode of a connection, given the one that was `asked` for.
    pub(super) fn ssl_mode(&self, asked: Option<SslMode>) -> SslMode {
        match asked {
            // As in libpq, a Unix socket is never encrypted.
            _ if self.is_socket() => SslMode::Disable,
            Some(mode) => mode,
            None if is_loopback(&self.host) => SslMode::Prefer,
            // libpq's `prefer` would give the password and every entry to whoever answers.
            None => SslMode::VerifyFull,
        }
    }
}

impl Settings {
    /// `url` is without its scheme.
    pub(super) fn new(url: &str, env: Env<'_>) -> Result<Self, Error> {
        if let Some(name) = UNSUPPORTED_VARIABLES.iter().find(|name| env(name).is_some()) {
            return Err(Error::Usage(format!("{name} is not supported for backups; unset it")));
        }
        let mut values = Values::parse(url)?;
        for (name, variable) in PARAMETERS {
            if let Some(value) = variable.and_then(env) {
                values.0.entry(name).or_insert(value);
            }
        }
        let home = env("HOME").map(PathBuf::from);
        let file = |name, default| {
            let default = || home.as_ref().map(|home| home.join(default));
            values.get(name).map(PathBuf::from).or_else(default)
        };

        let user = values
            .get("user")
            .map(str::to_owned)
            .or_else(login_name)
            .or_else(|| env("USER"));
        let user = user.ok_or_else(|| invalid("user", "given, because this process has no user name"))?;
        let dbname = values.get("dbname").unwrap_or(&user).to_owned();
        let system_roots = values.get("sslrootcert") == Some("system");
        Ok(Self {
            servers: values.servers()?,
            schema: values.get("schema").unwrap_or(DEFAULT_SCHEMA).to_owned(),
            password: values.get("password").map(Vec::from),
            passfile: file("passfile", ".pgpass"),
            tls: TlsSettings {
                mode: values.ssl_mode(system_roots)?,
                roots: match file("sslrootcert", ".postgresql/root.crt") {
                    _ if system_roots => Some(Roots::System),
                    path if values.get("sslmode").or(values.get("sslrootcert")).is_some() => path.map(Roots::File),
                    path => Some(Roots::Usual(path)),
                },
                certificate: file("sslcert", ".postgresql/postgresql.crt"),
                key: file("sslkey", ".postgresql/postgresql.key"),
            },
            connect_timeout: values.connect_timeout()?,
            config: values.config(&user, &dbname)?,
            user,
            dbname,
        })
    }
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let encode = |text| utf8_percent_encode(text, RESERVED);
        write!(f, "postgres://{}", encode(&self.user))?;
        for (index, server) in self.servers.iter().enumerate() {
            let (separator, Server { host, port }) = (if index == 0 { '@' } else { ',' }, server);
            if host.contains(':') && !server.is_socket() {
                write!(f, "{separator}[{host}]:{port}")?;
            } else {
                write!(f, "{separator}{}:{port}", encode(host))?;
            }
        }
        write!(f, "/{}", encode(&self.dbname))?;
        if self.schema != DEFAULT_SCHEMA {
            write!(f, "?schema={}", encode(&self.schema))?;
        }
        Ok(())
    }
}

/// The directory of the socket if no host is named: that of the distributions, or else Postgres's own default.
pub(super) fn default_socket_directory() -> &'static str {
    const PACKAGED: &str = "/var/run/postgresql";
    if Path::new(PACKAGED).is_dir() { PACKAGED } else { "/tmp" }
}

/// The decoded values of [`PARAMETERS`].
struct Values(BTreeMap<&'static str, String>);

impl Values {
    /// Parses `[user[:password]@][host[:port][,…]][/dbname][?name=value[&…]]`.
    fn parse(url: &str) -> Result<Self, Error> {
        let (url, query) = url.split_once('?').unwrap_or((url, ""));
        let (authority, dbname) = url.split_once('/').unwrap_or((url, ""));
        let (credentials, servers) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        if dbname.contains('@') {
            return Err(malformed("there is an @ after a /"));
        }
        let servers = servers.split(',').map(split_server).collect::<Option<Vec<_>>>();
        let (hosts, ports): (Vec<_>, Vec<_>) = servers
            .ok_or_else(|| malformed("a server is not HOST, HOST:PORT or [IPV6]:PORT"))?
            .into_iter()
            .unzip();

        let mut values = Self(BTreeMap::new());
        let hosts = hosts.join(",");
        let ports = ports.join(",");
        for (name, value) in [
            ("user", user),
            ("password", password),
            ("host", &hosts),
            ("port", &ports),
            ("dbname", dbname),
        ] {
            if !value.is_empty() {
                values.set(name, value)?;
            }
        }
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let known = pair.split_once('=').and_then(|(name, value)| {
                let (name, _) = PARAMETERS.iter().find(|(known, _)| *known == name)?;
                Some((name, value))
            });
            let Some((name, value)) = known else {
                let names = PARAMETERS.map(|(name, _)| name).join(", ");
                return Err(malformed(&format!(
                    "a parameter is not NAME=VALUE with one of the names {names}"
                )));
            };
            values.set(name, value)?;
        }
        Ok(values)
    }

    fn set(&mut self, name: &'static str, encoded: &str) -> Result<(), Error> {
        let is_escape = |rest: &str| {
            rest.as_bytes()
                .get(..2)
                .is_some_and(|hex| hex.iter().all(u8::is_ascii_hexdigit))
        };
        let value = percent_decode_str(encoded).decode_utf8().ok();
        let value = value.filter(|value| !value.contains('\0') && encoded.split('%').skip(1).all(is_escape));
        let value = value.ok_or_else(|| malformed(&format!("the {name} is not percent-encoded UTF-8")))?;
        // After a mistyped separator, the password would be displayed as part of another value.
        if name != "password" && value.to_ascii_lowercase().contains("password=") {
            return Err(malformed("parameters begin with ? and are separated by &"));
        }
        self.0.insert(name, value.into_owned());
        Ok(())
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    fn servers(&self) -> Result<Vec<Server>, Error> {
        let list = |name| self.get(name).unwrap_or_default().split(',').collect::<Vec<_>>();
        let hosts = list("host");
        let ports = list("port");
        if ports.len() != 1 && ports.len() != hosts.len() {
            return Err(invalid("port", "one port, or one for each host"));
        }
        let server = |(host, port): (&str, &str)| {
            let port = if port.is_empty() {
                Ok(DEFAULT_PORT)
            } else {
                port.parse()
            };
            let host = if host.is_empty() {
                default_socket_directory()
            } else {
                host
            };
            Ok(Server {
                host: host.to_owned(),
                port: port.map_err(|_| invalid("port", "a number up to 65535"))?,
            })
        };
        hosts.into_iter().zip(ports.into_iter().cycle()).map(server).collect()
    }

    fn ssl_mode(&self, system_roots: bool) -> Result<Option<SslMode>, Error> {
        Ok(Some(match self.get("sslmode") {
            None if system_roots => SslMode::VerifyFull,
            None => return Ok(None),
            Some("verify-full") => SslMode::VerifyFull,
            // Anyone can get a certificate from a public authority, so only the name proves something.
            Some(_) if system_roots => return Err(invalid("sslmode", "verify-full with sslrootcert=system")),
            Some("disable") => SslMode::Disable,
            Some("allow") => SslMode::Allow,
            Some("prefer") => SslMode::Prefer,
            Some("require") => SslMode::Require,
            Some("verify-ca") => SslMode::VerifyCa,
            Some(_) => {
                return Err(invalid(
                    "sslmode",
                    "disable, allow, prefer, require, verify-ca or verify-full",
                ));
            }
        }))
    }

    fn connect_timeout(&self) -> Result<Duration, Error> {
        match self.get("connect_timeout").map(|text| text.trim().parse::<i32>()) {
            None => Ok(DEFAULT_CONNECT_TIMEOUT),
            Some(Ok(seconds @ 1..)) => Ok(Duration::from_secs(seconds.unsigned_abs().into())),
            // Here libpq waits for ever.
            Some(Ok(_)) => Ok(PROGRESS_TIMEOUT),
            Some(Err(_)) => Err(invalid("connect_timeout", "a whole number of seconds")),
        }
    }

    fn config(&self, user: &str, dbname: &str) -> Result<Config, Error> {
        let mut config = Config::new();
        config.user(user).dbname(dbname);
        config.application_name(self.get("application_name").unwrap_or("generation"));
        if let Some(options) = self.get("options") {
            config.options(options);
        }
        config.channel_binding(match self.get("channel_binding") {
            Some("disable") => ChannelBinding::Disable,
            None | Some("prefer") => ChannelBinding::Prefer,
            Some("require") => ChannelBinding::Require,
            Some(_) => return Err(invalid("channel_binding", "disable, prefer or require")),
        });
        config.target_session_attrs(match self.get("target_session_attrs") {
            None | Some("any") => TargetSessionAttrs::Any,
            Some("read-write") => TargetSessionAttrs::ReadWrite,
            Some("read-only") => TargetSessionAttrs::ReadOnly,
            Some(_) => return Err(invalid("target_session_attrs", "any, read-write or read-only")),
        });
        Ok(config)
    }
}

/// The host and the port, of which either may be empty.
fn split_server(server: &str) -> Option<(&str, &str)> {
    let (host, port) = match server.strip_prefix('[') {
        Some(rest) => match rest.split_once(']')? {
            (host, "") => (host, ""),
            (host, port) => (host, port.strip_prefix(':')?),
        },
        None => server.split_once(':').unwrap_or((server, "")),
    };
    port.bytes().all(|byte| byte.is_ascii_digit()).then_some((host, port))
}

/// The name of the user that this process runs as.
fn login_name() -> Option<String> {
    let uid = std::fs::metadata("/proc/self").ok()?.uid().to_string();
    let users = std::fs::read_to_string("/etc/passwd").ok()?;
    let line = users.lines().find(|line| line.split(':').nth(2) == Some(&uid))?;
    line.split(':').next().map(str::to_owned)
}

fn malformed(problem: &str) -> Error {
    Error::Usage(format!(
        "the PostgreSQL URL is malformed: {problem}. Its form is postgres://USER:PASSWORD@HOST:PORT/DATABASE?NAME=VALUE, with \
         any of @ / ? & % inside a part percent-encoded"
    ))
}

fn invalid(name: &str, wanted: &str) -> Error {
    let variable = PARAMETERS
        .iter()
        .find(|(known, _)| *known == name)
        .and_then(|(_, variable)| *variable);
    let variable = variable.expect("invariant: every checked parameter has a variable");
    Error::Usage(format!("{name} in the PostgreSQL URL, or {variable}, must be {wanted}"))
}
