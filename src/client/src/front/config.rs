//! Where the cluster is and who the client is: the configuration file and the pieces it names.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use generation_proto::text_file::without_byte_order_marks;
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::Deserialize;

use crate::core::error::ConnectError;
use crate::secret::{holds_secret, shown, shown_path};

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

/// Why a configuration file cannot be used.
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
    /// The environment names no file, and none is in the usual places.
    #[error(
        "no client configuration found at {}: set $GENERATION_CONFIG to a client.toml, or run `generation dev` in this directory",
        .searched.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(" or ")
    )]
    NotFound {
        /// The paths that were tried.
        searched: Vec<PathBuf>,
    },
}

impl ClientConfig {
    /// Reads the file that the command line would use: `$GENERATION_CONFIG`, or else `./.generation/client.toml`, or else
    /// `~/.config/generation/client.toml`. If the variable names a missing file, that is an error. `$GENERATION_SEEDS`, with addresses
    /// separated by commas, replaces the file's seeds.
    pub fn from_env() -> Result<Self, ConfigError> {
        let variable = std::env::var_os("GENERATION_CONFIG");
        let home = std::env::home_dir();
        let path = locate(variable, home.as_deref(), Path::new(""));
        Self::load(path.map_err(|searched| ConfigError::NotFound { searched })?).map(with_seeds_from_env)
    }

    /// Replaces the seeds by those of `$GENERATION_SEEDS`, if it names any.
    #[cfg(feature = "internal")]
    #[doc(hidden)]
    #[must_use]
    pub fn with_seeds_from_env(self) -> Self {
        with_seeds_from_env(self)
    }

    /// The file for [`ClientConfig::from_env`], or the paths that were tried.
    #[cfg(feature = "internal")]
    #[doc(hidden)]
    pub fn locate(variable: Option<OsString>, home: Option<&Path>, current: &Path) -> Result<PathBuf, Vec<PathBuf>> {
        locate(variable, home, current)
    }

    /// Reads the file at `path`. Relative paths in it are resolved against the file's directory.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        let path = path.as_ref();
        let text = std::fs::read_to_string(path).map_err(|error| ConfigError::Unreadable {
            path: shown_path(path).to_owned(),
            reason: error.to_string(),
        })?;
        let mut config = Self::from_toml(&text).map_err(|reason| ConfigError::Invalid {
            path: shown_path(path).to_owned(),
            reason,
        })?;
        let directory = path.parent().unwrap_or_else(|| Path::new(""));
        for file in [&mut config.ca, &mut config.certificate, &mut config.key] {
            *file = directory.join(&*file);
        }
        Ok(config)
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

/// Replaces the seeds by those of `$GENERATION_SEEDS`, if it names any.
fn with_seeds_from_env(mut config: ClientConfig) -> ClientConfig {
    let variable = std::env::var("GENERATION_SEEDS").unwrap_or_default();
    let seeds = variable.split(',').map(str::trim).filter(|seed| !seed.is_empty());
    let seeds: Vec<String> = seeds.map(str::to_owned).collect();
    if !seeds.is_empty() {
        config.seeds = seeds;
    }
    config
}

/// The file for [`ClientConfig::from_env`], or the paths that were tried.
fn locate(variable: Option<OsString>, home: Option<&Path>, current: &Path) -> Result<PathBuf, Vec<PathBuf>> {
    if let Some(path) = variable.filter(|value| !value.is_empty()) {
        return Ok(path.into());
    }
    let mut candidates = vec![current.join(".generation/client.toml")];
    candidates.extend(home.map(|home| home.join(".config/generation/client.toml")));
    let found = candidates.iter().find(|path| path.symlink_metadata().is_ok());
    found.cloned().ok_or(candidates)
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
        Self::File(path)
    }
}

impl From<&Path> for Credential {
    fn from(path: &Path) -> Self {
        Self::File(path.to_owned())
    }
}

impl From<&str> for Credential {
    fn from(path: &str) -> Self {
        Self::File(path.into())
    }
}

impl From<String> for Credential {
    fn from(path: String) -> Self {
        Self::File(path.into())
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
