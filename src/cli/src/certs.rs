//! `generation certs`: a certificate authority, certificates and gossip keys in files.
//!
//! Private keys and gossip keys are written with mode 0600, through a temporary file in the same directory, so that no moment shows a key to
//! others or half a file to a reader. Git ignores them. Nothing that exists is replaced without `--force`.

mod renew;

use std::fmt::Write as _;
use std::fs::{self, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Subcommand;
use data_encoding::HEXLOWER;
use generation_backup::gitignore;
use generation_host::gossip_keys::{KEY_BYTES, KeyRing};
use generation_host::tls::identity::Role;
use generation_host::tls::issue::{Authority, IssueError};

use super::{Exit, Failure, Globals};

pub(crate) const DAY: Duration = Duration::from_hours(24);

/// Options of `generation certs`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation certs ca --cluster prod            # ./certs/ca.pem and ./certs/ca.key\n  \
    generation certs node 1 --host 10.0.0.1       # ./certs/node-1.pem and ./certs/node-1.key\n  \
    generation certs client web                   # ./certs/client-web.pem and ./certs/client-web.key\n  \
    generation certs admin ops --days 30\n  \
    generation certs renew prod                   # every certificate under ./prod\n  \
    generation certs gossip-key                   # ./certs/gossip.keys, the same for all nodes\n  \
    generation certs gossip-key --add             # append a new key to that file\n\n\
    To rotate gossip keys without downtime, copy the file to every node after each of these steps: add a key, move its \
    line to the top, remove the old key.\n\n\
    Do not store ca.key on the nodes: anyone who has it can impersonate any node or administrator.")]
pub struct Args {
    #[command(subcommand)]
    command: CertsCommand,
}

#[derive(Debug, Subcommand)]
enum CertsCommand {
    /// Create a cluster's certificate authority (CA).
    Ca {
        /// Cluster name, included in every certificate.
        #[arg(long, default_value = "generation")]
        cluster: String,
        /// Validity period in days.
        #[arg(long, default_value_t = 3650, value_parser = clap::value_parser!(u32).range(1..=36500))]
        days: u32,
        #[command(flatten)]
        output: Output,
    },
    /// Sign a certificate for a node.
    Node {
        /// Node id, starting from 1; never reuse an id within a cluster.
        id: u64,
        /// A host name or address to add, for TLS tools that verify it (repeatable).
        #[arg(long = "host")]
        hosts: Vec<String>,
        #[command(flatten)]
        signing: Signing,
    },
    /// Sign a certificate for a client that reads and writes data.
    Client {
        /// Name of the client.
        name: String,
        #[command(flatten)]
        signing: Signing,
    },
    /// Sign a certificate for a cluster administrator.
    Admin {
        /// Name of the administrator.
        name: String,
        #[command(flatten)]
        signing: Signing,
    },
    /// Sign existing certificates again, with a new end date.
    Renew(renew::Renew),
    /// Replace the CA without downtime.
    RotateCa(renew::RotateCa),
    /// Generate a key that encrypts gossip between nodes.
    GossipKey {
        /// Append the key to the existing file. It is used only for decryption until it is moved to the top.
        #[arg(long, conflicts_with = "force")]
        add: bool,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Debug, clap::Args)]
struct Output {
    /// Output directory; created if it does not exist.
    #[arg(long, default_value = "certs")]
    out: PathBuf,
    /// Overwrite existing files.
    #[arg(long)]
    force: bool,
}

#[derive(Debug, clap::Args)]
struct Signing {
    /// Directory that contains ca.pem and ca.key [default: the --out directory].
    #[arg(long)]
    ca: Option<PathBuf>,
    /// Validity period in days, capped at the CA's expiry.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36500))]
    days: u32,
    #[command(flatten)]
    output: Output,
}

/// Runs `generation certs`.
pub fn run(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    let (identity, written) = match &args.command {
        CertsCommand::GossipKey { add, output } => return gossip_key(*add, output, globals),
        CertsCommand::Renew(renew) => return renew.run(globals),
        CertsCommand::RotateCa(rotate) => return rotate.run(globals),
        CertsCommand::Ca { cluster, days, output } => {
            let authority = Authority::new(cluster, DAY * *days, SystemTime::now())?;
            let written = write_pair(output, "ca", authority.certificate_pem(), authority.key_pem())?;
            (format!("certificate authority for cluster {cluster}"), written)
        }
        CertsCommand::Node { id, hosts, signing } => sign(signing, Role::Node(*id), hosts, &format!("node-{id}"))?,
        CertsCommand::Client { name, signing } => {
            sign(signing, Role::Client(name.clone()), &[], &format!("client-{name}"))?
        }
        CertsCommand::Admin { name, signing } => {
            sign(signing, Role::Admin(name.clone()), &[], &format!("admin-{name}"))?
        }
    };
    let certificate = written.certificate.display();
    let key = written.key.display();
    let text = if globals.json {
        serde_json::json!({ "identity": identity, "certificate": written.certificate, "key": written.key }).to_string()
    } else {
        format!("{identity}\n  certificate  {certificate}\n  private key  {key}")
    };
    writeln!(std::io::stdout(), "{text}").map_err(|error| Failure::new(Exit::Rejected, error.to_string()))?;
    Ok(Exit::Ok)
}

/// What a file of gossip keys begins with.
const GOSSIP_KEYS: &str =
    "# Cluster gossip keys, the same on all nodes. The first key encrypts; all keys decrypt. Keep this file secret.\n";

/// Draws a gossip key and appends it to the text of a file of them.
fn draw_gossip_key(id: u16, text: &mut String) -> Result<(), Failure> {
    let mut key = [0; KEY_BYTES];
    getrandom::fill(&mut key).map_err(|error| Failure::new(Exit::Rejected, error.to_string()))?;
    if !text.ends_with('\n') {
        text.push('\n');
    }
    // Writing to a string cannot fail.
    let _ = writeln!(text, "{id}: {}", HEXLOWER.encode(&key));
    Ok(())
}

/// Makes a file of one gossip key, unless there is one.
pub fn ensure_gossip_keys(path: &Path) -> Result<(), Failure> {
    if path.exists() {
        return Ok(());
    }
    let mut text = GOSSIP_KEYS.to_owned();
    draw_gossip_key(1, &mut text)?;
    write_file(path, text.as_bytes(), 0o600, false)
}

/// Draws a gossip key, into a new file or behind the keys of one.
fn gossip_key(add: bool, output: &Output, globals: &Globals) -> Result<Exit, Failure> {
    let path = output.out.join("gossip.keys");
    prepare_secret(&path)?;
    let (mut text, ids) = if add {
        let ring = KeyRing::load(&path).map_err(|error| Failure::usage(error.to_string()))?;
        let text = fs::read_to_string(&path).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
        (text, ring.ids())
    } else {
        (GOSSIP_KEYS.to_owned(), Vec::new())
    };
    let id = ids.iter().max().map_or(Some(1), |last| last.checked_add(1));
    let id = id.ok_or_else(|| Failure::usage(format!("{}: key 65535 is in use; renumber the keys", path.display())))?;
    draw_gossip_key(id, &mut text)?;
    // What was written is also what is read, one key too many included.
    KeyRing::parse(&path, &text).map_err(|error| Failure::usage(error.to_string()))?;
    write_file(&path, text.as_bytes(), 0o600, add || output.force)?;
    let text = if globals.json {
        serde_json::json!({ "key_file": path, "id": id }).to_string()
    } else {
        format!("gossip key {id}\n  key file     {}", path.display())
    };
    writeln!(std::io::stdout(), "{text}").map_err(|error| Failure::new(Exit::Rejected, error.to_string()))?;
    Ok(Exit::Ok)
}

fn sign(signing: &Signing, role: Role, hosts: &[String], stem: &str) -> Result<(String, Pair), Failure> {
    let directory = signing.ca.as_ref().unwrap_or(&signing.output.out);
    let (authority, _) = load_authority(directory)?;
    let identity = generation_host::tls::identity::Identity {
        cluster: authority.cluster().to_owned(),
        role: role.clone(),
    };
    let issued = authority.issue(role, hosts, DAY * signing.days, SystemTime::now())?;
    let written = write_pair(&signing.output, stem, &issued.certificate_pem, &issued.key_pem)?;
    Ok((identity.to_string(), written))
}

/// The authority in `directory`, and the text of its `ca.pem`, which holds others too during a rotation.
pub(crate) fn load_authority(directory: &Path) -> Result<(Authority, String), Failure> {
    let path = directory.join("ca.pem");
    let trusted = read(&path)?;
    let authority = Authority::from_pem(&trusted, &read(&directory.join("ca.key"))?)
        .map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
    Ok((authority, trusted))
}

impl From<IssueError> for Failure {
    fn from(error: IssueError) -> Self {
        match error {
            IssueError::Library(_) => Self::new(Exit::Rejected, error.to_string()),
            _ => Self::usage(error.to_string()),
        }
    }
}

fn read(path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path).map_err(|error| {
        let remedy = match error.kind() {
            std::io::ErrorKind::NotFound => {
                "; create the CA with `generation certs ca`, or pass its directory with --ca"
            }
            _ => "",
        };
        Failure::usage(format!("{}: {error}{remedy}", path.display()))
    })
}

/// Where a certificate and its key were written.
pub(crate) struct Pair {
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

fn write_pair(output: &Output, stem: &str, certificate_pem: &str, key_pem: &str) -> Result<Pair, Failure> {
    let pair = Pair {
        certificate: output.out.join(format!("{stem}.pem")),
        key: output.out.join(format!("{stem}.key")),
    };
    prepare_secret(&pair.key)?;
    if !output.force {
        // Both are looked at before either is written: half a pair would be worse than none.
        for path in [&pair.certificate, &pair.key] {
            if path.symlink_metadata().is_ok() {
                return Err(exists(path));
            }
        }
    }
    write_file(&pair.key, key_pem.as_bytes(), 0o600, output.force)?;
    write_file(&pair.certificate, certificate_pem.as_bytes(), 0o644, output.force)?;
    Ok(pair)
}

/// Creates the directory of a secret's file if it is missing, and makes Git ignore the file. Other users may read certificates beside it.
fn prepare_secret(path: &Path) -> Result<(), Failure> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    gitignore::create_directory(directory.unwrap_or(Path::new(".")), 0o755)
        .and_then(|_| gitignore::add_file(path))
        .map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
}

fn exists(path: &Path) -> Failure {
    Failure::usage(format!(
        "{} already exists; use --force to overwrite it, which invalidates anything that depends on the old key",
        path.display()
    ))
}

/// Writes `bytes` to `path` with `mode`, all or nothing.
pub(crate) fn write_file(path: &Path, bytes: &[u8], mode: u32, replace: bool) -> Result<(), Failure> {
    let failure = |error: std::io::Error| match error.kind() {
        std::io::ErrorKind::AlreadyExists => exists(path),
        _ => Failure::usage(format!("{}: {error}", path.display())),
    };
    let directory = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let mut file = tempfile::Builder::new()
        .prefix(".generation-")
        .permissions(Permissions::from_mode(0o600))
        .tempfile_in(directory)
        .map_err(failure)?;
    file.write_all(bytes).map_err(failure)?;
    file.as_file()
        .set_permissions(Permissions::from_mode(mode))
        .map_err(failure)?;
    file.as_file().sync_all().map_err(failure)?;
    if replace {
        file.persist(path).map_err(|error| failure(error.error))?;
    } else {
        file.persist_noclobber(path).map_err(|error| failure(error.error))?;
    }
    Ok(())
}

/// Replaces a file atomically. It keeps its owner and mode, so that a running node can still read it; a new one gets `mode`.
/// If that is a secret's, other users lose any access that they had.
pub(crate) fn replace_file(path: &Path, text: &str, mode: u32) -> Result<(), Failure> {
    let path = &fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let old = fs::metadata(path).ok();
    let mut kept = 0o777;
    if mode == 0o600 {
        prepare_secret(path)?;
        kept = 0o750;
    }
    let mode = old.as_ref().map_or(mode, |old| old.mode() & kept);
    write_file(path, text.as_bytes(), mode, true)?;
    if let Some(old) = old {
        // Only root may give a file away, and only for root can the owner have changed.
        let _ = std::os::unix::fs::chown(path, Some(old.uid()), Some(old.gid()));
    }
    Ok(())
}
