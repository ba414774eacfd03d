//! Where the cluster is and who the client is: the configuration, where it is found, and the credentials that it names.

mod connection_string;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use generation_proto::text_file::without_byte_order_marks;
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::Deserialize;

use self::connection_string::{Contents, embed, embedded, is_connection_string};
use crate::core::error::ConnectError;
use crate::secret::{CONNECTION_STRING_PREFIX, holds_secret, shown, shown_path};

// The names of the credentials in errors.
pub(super) const CA: &str = "the CA certificate (`ca`)";
pub(super) const CERTIFICATE: &str = "the client's certificate (`certificate`)";
pub(super) const KEY: &str = "the client's private key (`key`)";

/// The contents of a `client.toml`, as `generation dev` writes it:
///
/// ```toml
/// cluster = "dev"                     # name of the cluster; nodes of another are refused
/// seeds = ["127.0.0.1:7400"]          # HOST:PORT of at least one node; the others are found through it
/// ca = "ca.pem"                       # certificate of the authority that signed the nodes' certificates
/// certificate = "client.pem"          # this client's certificate
/// key = "client.key"                  # and its private key
/// zone = "a"                          # where this client is, if that is to matter: replicas there are read first
/// ```
///
/// Paths are relative to the file. Unknown keys are refused.
///
/// A configuration from a [connection string](Self::from_connection_string) has no files. Its `ca`, `certificate` and `key` then hold the
/// credentials themselves, in a form that converts to a [`Credential`], so do not print `key`. `Debug` hides it.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientConfig {
    /// Name of the cluster.
    pub cluster: String,
    /// Addresses of nodes, as `HOST:PORT`.
    pub seeds: Vec<String>,
    /// Path of the authority's certificate, PEM.
    pub ca: PathBuf,
    /// Path of the client's certificate, PEM.
    pub certificate: PathBuf,
    /// Path of the client's private key, PEM.
    pub key: PathBuf,
    /// The client's zone ([`crate::ClientBuilder::zone`]).
    pub zone: Option<String>,
}

/// Hides a key that was given in place of a path, and a password in a seed.
impl std::fmt::Debug for ClientConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientConfig")
            .field("cluster", &self.cluster)
            .field("seeds", &self.seeds.iter().map(|seed| shown(seed)).collect::<Vec<_>>())
            .field("ca", &shown_path(&self.ca))
            .field("certificate", &shown_path(&self.certificate))
            .field("key", &shown_path(&self.key))
            .field("zone", &self.zone)
            .finish()
    }
}

/// Why a configuration cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the client's configuration {}: {reason}", .path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The operating system's error message.
        reason: String,
    },
    /// The file's contents are invalid.
    #[error("invalid client configuration {}: {reason}", .path.display())]
    Invalid {
        /// The file.
        path: PathBuf,
        /// What is wrong, and where.
        reason: String,
    },
    /// A connection string is truncated or damaged, or was given in place of a path.
    #[error("cannot use {origin}: {reason}")]
    ConnectionString {
        /// Where it comes from.
        origin: &'static str,
        /// What is wrong. It has no part of the string.
        reason: String,
    },
    /// The environment has both a file's name and a connection string.
    #[error("both $GENERATION_CONFIG and $GENERATION_CONNECTION are set: unset one of them")]
    Ambiguous,
    /// The environment has no configuration, and no file is in the usual places.
    #[error(
        "no client configuration found at {}: set $GENERATION_CONFIG to a client.toml or $GENERATION_CONNECTION to a \
         connection string, or run `generation dev` in this directory",
        .searched.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(" or ")
    )]
    NotFound {
        /// The paths that were tried.
        searched: Vec<PathBuf>,
    },
}

impl ClientConfig {
    /// Reads the configuration that the command line would use: the file that `$GENERATION_CONFIG` names or the
    /// [connection string](Self::from_connection_string) in `$GENERATION_CONNECTION`, or else `./.generation/client.toml`, or else
    /// `~/.config/generation/client.toml`. It is an error if both variables are set, or if the one that is set cannot be used.
    /// `$GENERATION_SEEDS`, with addresses separated by commas, replaces the seeds.
    pub fn from_env() -> Result<Self, ConfigError> {
        ConfigSource::from_env()?.read()
    }

    /// Parses the line that `generation connection-string` prints, which has the whole configuration with its certificates and its
    /// private key. White space, quotes and line breaks are ignored. No error shows a part of it.
    pub fn from_connection_string(text: &str) -> Result<Self, ConfigError> {
        Self::decode(text).map_err(|reason| ConfigError::ConnectionString {
            origin: "the connection string",
            reason,
        })
    }

    /// Reads the credentials, and returns the configuration as a connection string. **It has the private key.** Nothing else that the
    /// files may hold is copied.
    pub fn to_connection_string(&self) -> Result<String, ConnectError> {
        let owned = |certificates: Vec<CertificateDer<'_>>| certificates.iter().map(|der| der.to_vec()).collect();
        let contents = Contents {
            key: Credential::from(&*self.key).key(KEY)?.secret_der().to_vec(),
            chain: owned(self.certificates()?),
            authorities: owned(Credential::from(&*self.ca).certificates(CA)?),
            cluster: self.cluster.clone(),
            seeds: self.seeds.clone(),
            zone: self.zone.clone(),
        };
        contents.encode().ok_or_else(|| {
            let message = "a connection string holds at most 64 KiB: leave only the cluster's authorities in `ca`";
            ConnectError::Config(message.to_owned())
        })
    }

    /// Reads the client's certificate, followed by any intermediate ones.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, ConnectError> {
        Credential::from(&*self.certificate).certificates(CERTIFICATE)
    }

    /// Reads the file at `path`, which has TOML or a connection string. Relative paths in it are resolved against the file's directory.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        let path = path.as_ref();
        if is_connection_string(&path.to_string_lossy()) && !path.exists() {
            return Err(ConfigError::ConnectionString {
                origin: "a connection string in place of a path",
                reason: "put it into $GENERATION_CONNECTION, or into a file".to_owned(),
            });
        }
        let text = std::fs::read_to_string(path).map_err(|error| ConfigError::Unreadable {
            path: shown_path(path).to_owned(),
            reason: match error.kind() {
                std::io::ErrorKind::InvalidData => "it is not UTF-8: save it in that encoding".to_owned(),
                _ => error.to_string(),
            },
        })?;
        let invalid = |reason| ConfigError::Invalid {
            path: shown_path(path).to_owned(),
            reason,
        };
        if is_connection_string(&text) {
            return Self::decode(&text).map_err(invalid);
        }
        let mut config = Self::from_toml(&text).map_err(|reason| {
            let alone = "a file with a connection string must hold nothing else";
            invalid(if text.contains(CONNECTION_STRING_PREFIX) {
                alone.to_owned()
            } else {
                reason
            })
        })?;
        let directory = path.parent().unwrap_or_else(|| Path::new(""));
        for file in [&mut config.ca, &mut config.certificate, &mut config.key] {
            *file = directory.join(&*file);
        }
        Ok(config)
    }

    fn decode(text: &str) -> Result<Self, String> {
        let contents = Contents::decode(text).map_err(|invalid| invalid.to_string())?;
        Ok(Self {
            cluster: contents.cluster,
            seeds: contents.seeds,
            ca: embed(&contents.authorities).into(),
            certificate: embed(&contents.chain).into(),
            key: embed(&[contents.key]).into(),
            zone: contents.zone,
        })
    }

    fn from_toml(text: &str) -> Result<Self, String> {
        let config: Self = toml::from_str(text).map_err(|error: toml::de::Error| {
            // The whole error quotes its line, which may hold a key, or be that of a file of secrets.
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            format!("line {}: {}", before.matches('\n').count() + 1, shown(error.message()))
        })?;
        if config.seeds.is_empty() {
            return Err("`seeds` is empty: name at least one node as HOST:PORT".to_owned());
        }
        Ok(config)
    }
}

/// Where a configuration comes from. It has no `Debug`, because it may hold a key.
#[doc(hidden)]
#[cfg_attr(
    not(feature = "internal"),
    allow(unreachable_pub, reason = "the feature `internal` exports it")
)]
pub enum ConfigSource {
    /// A file, which may be missing.
    File(PathBuf),
    /// The value of `$GENERATION_CONNECTION`.
    Variable(OsString),
}

#[cfg_attr(
    not(feature = "internal"),
    allow(unreachable_pub, reason = "the feature `internal` exports it")
)]
impl ConfigSource {
    /// The source for [`ClientConfig::from_env`].
    pub fn from_env() -> Result<Self, ConfigError> {
        let variable = |name| std::env::var_os(name).unwrap_or_default();
        let home = std::env::home_dir();
        Self::locate(
            variable("GENERATION_CONFIG"),
            variable("GENERATION_CONNECTION"),
            home.as_deref(),
            Path::new(""),
        )
    }

    /// Neither variable wins over the other, because a forgotten one would select another cluster or an administrator's key.
    fn locate(file: OsString, string: OsString, home: Option<&Path>, current: &Path) -> Result<Self, ConfigError> {
        match (file.is_empty(), string.is_empty()) {
            (false, false) => Err(ConfigError::Ambiguous),
            (false, true) => Ok(Self::File(file.into())),
            (true, false) => Ok(Self::Variable(string)),
            (true, true) => {
                let mut searched = vec![current.join(".generation/client.toml")];
                searched.extend(home.map(|home| home.join(".config/generation/client.toml")));
                let found = searched.iter().find(|path| path.symlink_metadata().is_ok());
                found.cloned().map(Self::File).ok_or(ConfigError::NotFound { searched })
            }
        }
    }

    /// Reads the configuration, and replaces its seeds by those of `$GENERATION_SEEDS`, if that names any.
    pub fn read(&self) -> Result<ClientConfig, ConfigError> {
        let mut config = match self {
            Self::File(path) => ClientConfig::load(path)?,
            Self::Variable(text) => {
                ClientConfig::decode(&text.to_string_lossy()).map_err(|reason| ConfigError::ConnectionString {
                    origin: "$GENERATION_CONNECTION",
                    reason,
                })?
            }
        };
        let variable = std::env::var("GENERATION_SEEDS").unwrap_or_default();
        let seeds = variable.split(',').map(str::trim).filter(|seed| !seed.is_empty());
        let seeds: Vec<String> = seeds.map(str::to_owned).collect();
        if !seeds.is_empty() {
            config.seeds = seeds;
        }
        Ok(config)
    }
}

/// A certificate, a certificate chain or a private key, as a file, as PEM text or in DER.
///
/// Paths and strings convert to [`Credential::File`], so `builder.ca("ca.pem")` reads a file. Text, as from an environment variable, needs
/// [`Credential::pem`]. Neither `Debug` nor an error shows a key, also if it was given as a path.
#[derive(Clone)]
pub enum Credential {
    /// A PEM file. It is read again every second, so a renewed certificate needs no restart.
    File(PathBuf),
    /// PEM text.
    Pem(Vec<u8>),
    /// DER, with one element per certificate and the end-entity certificate first.
    Der(Vec<Vec<u8>>),
}

impl Credential {
    /// PEM text.
    pub fn pem(text: impl Into<Vec<u8>>) -> Self {
        Self::Pem(text.into())
    }

    /// One certificate or key in DER.
    pub fn der(bytes: impl Into<Vec<u8>>) -> Self {
        Self::Der(vec![bytes.into()])
    }

    pub(super) fn certificates(&self, what: &str) -> Result<Vec<CertificateDer<'static>>, ConnectError> {
        let certificates = match self.pem_text(what)? {
            Some(text) => CertificateDer::pem_slice_iter(&text)
                .collect::<Result<Vec<_>, _>>()
                .map_err(|error| self.unusable(what, pem_problem(&error)))?,
            None => self
                .der_items()
                .iter()
                .map(|der| CertificateDer::from(der.clone()))
                .collect(),
        };
        if certificates.is_empty() {
            return Err(self.unusable(what, "it contains no certificate"));
        }
        Ok(certificates)
    }

    pub(super) fn key(&self, what: &str) -> Result<PrivateKeyDer<'static>, ConnectError> {
        match self.pem_text(what)? {
            Some(text) => {
                PrivateKeyDer::from_pem_slice(&text).map_err(|error| self.unusable(what, pem_problem(&error)))
            }
            None => match self.der_items() {
                [der] => PrivateKeyDer::try_from(der.clone()).map_err(|error| self.unusable(what, error)),
                _ => Err(self.unusable(what, "it must contain exactly one key")),
            },
        }
    }

    fn pem_text(&self, what: &str) -> Result<Option<Vec<u8>>, ConnectError> {
        match self {
            Self::File(path) => std::fs::read(path)
                .map(|text| Some(without_byte_order_marks(&text)))
                .map_err(|error| {
                    ConnectError::Config(if holds_secret(&path.to_string_lossy()) {
                        format!("{what} was given as text in place of a path: name a file, or use `Credential::pem`")
                    } else {
                        format!("cannot read {what} {}: {error}", path.display())
                    })
                }),
            Self::Pem(text) => Ok(Some(without_byte_order_marks(text))),
            Self::Der(_) => Ok(None),
        }
    }

    fn der_items(&self) -> &[Vec<u8>] {
        match self {
            Self::Der(items) => items,
            Self::File(_) | Self::Pem(_) => &[],
        }
    }

    fn unusable(&self, what: &str, reason: &str) -> ConnectError {
        let place = match self {
            Self::File(path) => format!(" {}", shown_path(path).display()),
            Self::Pem(_) | Self::Der(_) => String::new(),
        };
        ConnectError::Config(format!("{what}{place} cannot be used: {reason}"))
    }
}

/// Describes an error of the PEM parser, whose own message can quote the text.
fn pem_problem(error: &pem::Error) -> &'static str {
    match error {
        pem::Error::NoItemsFound => "it contains none in PEM form",
        _ => "it is not valid PEM; check that it is whole, and has kept its line breaks",
    }
}

/// Says where a credential comes from, never what it is: it may be a private key.
impl std::fmt::Debug for Credential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(path) => write!(f, "File({})", shown_path(path).display()),
            Self::Pem(_) => f.write_str("Pem(..)"),
            Self::Der(_) => f.write_str("Der(..)"),
        }
    }
}

impl From<PathBuf> for Credential {
    fn from(path: PathBuf) -> Self {
        path.to_str().and_then(embedded).map_or(Self::File(path), Self::Der)
    }
}

impl From<&Path> for Credential {
    fn from(path: &Path) -> Self {
        path.to_owned().into()
    }
}

impl From<&str> for Credential {
    fn from(path: &str) -> Self {
        PathBuf::from(path).into()
    }
}

impl From<String> for Credential {
    fn from(path: String) -> Self {
        PathBuf::from(path).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
        cluster = "dev"
        seeds = ["127.0.0.1:7400"]
        ca = "ca.pem"
        certificate = "/etc/client.pem"
        key = "keys/client.key"
    "#;

    #[test]
    fn paths_are_relative_to_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("client.toml");
        std::fs::write(&path, GOOD).unwrap();
        let config = ClientConfig::load(&path).unwrap();
        assert_eq!(config.ca, directory.path().join("ca.pem"));
        assert_eq!(config.certificate, Path::new("/etc/client.pem"));
        assert_eq!(config.key, directory.path().join("keys/client.key"));
    }

    #[test]
    fn an_unknown_or_missing_key_is_refused_by_name() {
        let unknown = ClientConfig::from_toml(&format!("{GOOD}\nseed = 1")).unwrap_err();
        assert!(
            unknown.contains("unknown field `seed`") && unknown.contains("`seeds`"),
            "{unknown}"
        );
        let missing = ClientConfig::from_toml(&GOOD.replace("cluster", "# cluster")).unwrap_err();
        assert!(missing.contains("missing field `cluster`"), "{missing}");
        let empty = ClientConfig::from_toml(&GOOD.replace(r#""127.0.0.1:7400""#, "")).unwrap_err();
        assert!(empty.contains("HOST:PORT"), "{empty}");
        let error = ClientConfig::load("/nowhere/client.toml").unwrap_err();
        assert!(error.to_string().contains("/nowhere/client.toml"), "{error}");
    }

    #[test]
    fn it_is_looked_for_in_the_documented_order() {
        let root = tempfile::tempdir().unwrap();
        let home = root.path().join("home");
        let look =
            |file: &str, string: &str| ConfigSource::locate(file.into(), string.into(), Some(&home), root.path());
        let searched = vec![
            root.path().join(".generation/client.toml"),
            home.join(".config/generation/client.toml"),
        ];
        assert_eq!(
            look("", "").err(),
            Some(ConfigError::NotFound {
                searched: searched.clone()
            })
        );
        for path in searched.iter().rev() {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
            assert!(matches!(look("", ""), Ok(ConfigSource::File(found)) if found == *path));
        }
        assert!(matches!(look("named", ""), Ok(ConfigSource::File(found)) if found == Path::new("named")));
        assert!(matches!(look("", "line"), Ok(ConfigSource::Variable(found)) if found == "line"));
        assert_eq!(look("named", "line").err(), Some(ConfigError::Ambiguous));
    }

    #[test]
    fn a_connection_string_needs_no_file_and_is_not_printed() {
        let directory = tempfile::tempdir().unwrap();
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::default().self_signed(&key).unwrap();
        let path = directory.path().join("client.toml");
        let text = "cluster = 'dev'\nseeds = ['a:1']\nzone = 'z'\nca = 'all'\ncertificate = 'all'\nkey = 'all'";
        std::fs::write(&path, text).unwrap();
        std::fs::write(directory.path().join("all"), certificate.pem() + &key.serialize_pem()).unwrap();
        let line = ClientConfig::load(&path).unwrap().to_connection_string().unwrap();
        std::fs::write(&path, format!("{line}\n")).unwrap();
        let config = ClientConfig::load(&path).unwrap();
        for (contents, cause) in [
            (
                format!("GENERATION_CONNECTION={line}").into_bytes(),
                "must hold nothing else",
            ),
            (b"\xff\xfeg\0".to_vec(), "not UTF-8"),
        ] {
            std::fs::write(&path, contents).unwrap();
            let error = ClientConfig::load(&path).unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains(&line[8..24]), "{error}");
        }
        directory.close().unwrap();

        assert_eq!(config, ClientConfig::from_connection_string(&line).unwrap());
        assert_eq!(config.to_connection_string().unwrap(), line);
        assert_eq!(config.certificates().unwrap(), [certificate.der().clone()]);
        config.tls().unwrap();
        assert_eq!(
            format!("{config:?}"),
            r#"ClientConfig { cluster: "dev", seeds: ["a:1"], ca: "(hidden)", certificate: "(hidden)", key: "(hidden)", zone: Some("z") }"#
        );
        assert_eq!(format!("{:?}", Credential::from(config.key)), "Der(..)");
        let misplaced = Credential::from(line.as_str());
        let printed = format!("{misplaced:?} {:?} {:?}", misplaced.key(KEY), ClientConfig::load(&line));
        assert!(
            printed.contains("$GENERATION_CONNECTION") && !printed.contains(&line[8..24]),
            "{printed}"
        );
    }

    #[test]
    fn a_private_key_is_not_printed() {
        let key = Credential::pem("-----BEGIN PRIVATE KEY-----");
        assert_eq!(format!("{key:?}"), "Pem(..)");

        let body = "MC4CAQAwBQYDK2VwBCIEIJ1hsZ3v/VpguoRK9JLsLMREScVpezJpGXA7rAMcrn9g";
        let text = format!("-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n");
        let numbers = format!("{:?}", body.as_bytes()).replace(['[', ']'], "");
        let mut printed = Vec::new();
        for credential in [
            Credential::from(text.clone()),
            Credential::from(body),
            Credential::pem(text.replace('\n', "\\n")),
            Credential::pem(text.replace('\n', " ")),
        ] {
            let errors = [
                credential.key("key").unwrap_err(),
                credential.certificates("ca").unwrap_err(),
            ];
            printed.push(format!("{credential:?} {errors:?}"));
        }
        for value in [
            format!("{text:?}"),
            format!("\"{body}"),
            format!("1\nzone = [{text:?}]"),
        ] {
            let config = ClientConfig::from_toml(&GOOD.replace("\"keys/client.key\"", &value));
            printed.push(format!("{config:?}"));
        }
        printed.push(format!("{:?}", ClientConfig::load(&text)));
        for text in printed {
            assert!(!text.contains(body) && !text.contains(&numbers), "{text}");
        }
    }
}
