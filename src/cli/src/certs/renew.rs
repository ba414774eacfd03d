//! `generation certs renew` and `rotate-ca`: new certificates in the files of the old ones.
//!
//! Only certificates that one of the trusted authorities has signed are signed again. Either command can be repeated after an interruption.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use generation_host::tls::issue::{Authority, Holder, certificate_blocks, cluster_of, is_signed_by};
use serde_json::json;

use super::{DAY, load_authority, read, replace_file};
use crate::serve::print;
use crate::{Exit, Failure, Globals};

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation certs renew prod                     # everything that `generation setup` wrote\n  \
    generation certs renew prod --within 45d        # only what expires soon, for a scheduled job\n  \
    generation certs renew certs/node-1.pem --new-key\n\n\
    Identities and host names stay the same. Copy the new files over the old ones: running nodes and clients take them \
    without a restart.")]
pub(super) struct Renew {
    /// Certificate files, or directories whose *.pem files are renewed, one level of subdirectories included.
    #[arg(default_value = "certs", value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Directory that contains ca.pem and ca.key [default: found beside the first path].
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,
    /// Validity period in days, capped at the CA's expiry.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36500))]
    days: u32,
    /// Leave certificates alone that are valid for longer than this.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    within: Option<Duration>,
    /// Also replace each private key, in the .key file beside the certificate.
    #[arg(long)]
    new_key: bool,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Copy the changed files to every node and client after each of these steps:\n  \
    generation certs rotate-ca prod             # everybody trusts both CAs\n  \
    generation certs renew prod                 # everybody has a certificate of the new one\n  \
    generation certs rotate-ca prod --finish    # the old one is no longer trusted"
)]
pub(super) struct RotateCa {
    /// The directory that `generation setup` or `generation certs ca` wrote. Every copy of ca.pem in it is updated.
    #[arg(default_value = "certs", value_name = "DIR")]
    directory: PathBuf,
    /// Stop trusting the old CA. Refused while a certificate in the directory still needs it.
    #[arg(long)]
    finish: bool,
    /// Begin without the old CA's key. Its certificate in ca.pem is enough.
    #[arg(long, conflicts_with = "finish")]
    lost_key: bool,
    /// Validity period of the new CA in days.
    #[arg(long, default_value_t = 3650, value_parser = clap::value_parser!(u32).range(1..=36500))]
    days: u32,
}

impl Renew {
    pub(super) fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let directory = match &self.ca {
            Some(directory) => directory.clone(),
            None => find_authority(&self.paths[0])?,
        };
        let (authority, trusted) = load_authority(&directory)?;
        let mut found = Vec::new();
        for path in &self.paths {
            let leaves = leaves(path, &trusted, authority.cluster())?;
            if leaves.is_empty() {
                return Err(Failure::usage(format!(
                    "{}: no node, client or administrator certificate here was signed by the CA in {}",
                    path.display(),
                    directory.display()
                )));
            }
            found.extend(leaves);
        }
        let now = SystemTime::now();
        let lifetime = DAY * self.days;
        for Leaf { path, holder, .. } in found {
            let left = holder.expires.duration_since(now).unwrap_or_default();
            let is_due = self.within.is_none_or(|within| left <= within);
            let mut expires = holder.expires;
            if is_due {
                let certificate = if self.new_key {
                    let issued = authority.issue(holder.identity.role.clone(), &holder.hosts, lifetime, now)?;
                    replace_file(&path.with_extension("key"), &issued.key_pem, 0o600)?;
                    issued.certificate_pem
                } else {
                    authority.renew(&holder, lifetime, now)?
                };
                replace_file(&path, &certificate, 0o644)?;
                expires = authority.expires().min(now + lifetime);
            }
            let identity = holder.identity.to_string();
            let expires = humantime::format_rfc3339_seconds(expires).to_string();
            let name = path.display().to_string();
            print(&if globals.json {
                let line = json!({ "identity": identity, "certificate": name, "renewed": is_due, "expires": expires });
                format!("{line}\n")
            } else {
                let what = if is_due { "renewed" } else { "kept   " };
                format!("{what}  {name}  {identity}  valid until {expires}\n")
            })?;
        }
        if authority.expires() < now + lifetime {
            eprintln!(
                "warning: the CA expires at {}, and no certificate outlives it; replace it with `generation certs rotate-ca`",
                humantime::format_rfc3339_seconds(authority.expires())
            );
        }
        Ok(Exit::Ok)
    }
}

impl RotateCa {
    pub(super) fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let directory = match find_authority(&self.directory) {
            Err(_) if self.lost_key => self.replace_lost()?,
            found => found?,
        };
        // From the top, so that no copy is left out if a subdirectory was named.
        let top = match directory.parent() {
            Some(parent) if directory.ends_with("ca") => parent.to_owned(),
            _ => directory.clone(),
        };
        let top = if top.as_os_str().is_empty() { ".".into() } else { top };
        let (authority, old) = load_authority(&directory)?;
        let own = directory.join("ca.pem");
        let is_copy = |path: &PathBuf| {
            let text = fs::read_to_string(path).unwrap_or_default();
            let mut blocks = certificate_blocks(&text);
            *path != own && blocks.any(|(_, der)| certificate_blocks(&old).any(|(_, known)| known == der))
        };
        let copies: Vec<PathBuf> = pem_files(&top)?
            .into_iter()
            .filter(|path| path.ends_with("ca.pem"))
            .filter(is_copy)
            .collect();
        let shown = top.display();
        let (trusted, next) = if self.finish {
            let current = authority.certificate_pem();
            let mut leaves = leaves(&top, &old, authority.cluster())?.into_iter();
            if let Some(leaf) = leaves.find(|leaf| !is_trusted(&leaf.der, current)) {
                return Err(Failure::usage(format!(
                    "{} is still signed by the old CA; run `generation certs renew {shown}`, and copy the results first",
                    leaf.path.display()
                )));
            }
            (
                current.to_owned(),
                "Only the new CA is trusted once ca.pem is copied to every node and client.".to_owned(),
            )
        } else {
            let mut trusted = old.clone();
            // The signing CA is the first of two once a rotation has begun.
            if certificate_blocks(&old).count() == 1 || !old.starts_with(authority.certificate_pem()) {
                let new = Authority::new(authority.cluster(), DAY * self.days, SystemTime::now())?;
                trusted = format!("{}{}", new.certificate_pem(), authority.certificate_pem());
                // In this order, the key always matches one of the certificates.
                replace_file(&own, &trusted, 0o644)?;
                replace_file(&directory.join("ca.key"), new.key_pem(), 0o600)?;
            }
            let next = format!("Copy ca.pem to every node and client, then run `generation certs renew {shown}`.");
            (trusted, next)
        };
        let mut text = String::new();
        let mut names = Vec::new();
        for path in copies.iter().chain([&own]) {
            replace_file(path, &trusted, 0o644)?;
            let _ = writeln!(text, "updated  {}", path.display());
            names.push(path.display().to_string());
        }
        print(&if globals.json {
            format!("{}\n", json!({ "updated": names, "finished": self.finish }))
        } else {
            format!("{text}{next}\n")
        })
    }

    /// Puts a new CA in front of those whose key is lost, and returns its directory.
    fn replace_lost(&self) -> Result<PathBuf, Failure> {
        let below = self.directory.join("ca");
        let directory = if below.is_dir() { below } else { self.directory.clone() };
        let own = directory.join("ca.pem");
        let old = read(&own)
            .map_err(|_| Failure::usage(format!("cannot read {}; copy a node's ca.pem there", own.display())))?;
        let cluster = cluster_of(&old).map_err(|error| Failure::usage(format!("{}: {error}", own.display())))?;
        let new = Authority::new(&cluster, DAY * self.days, SystemTime::now())?;
        replace_file(&own, &format!("{}{old}", new.certificate_pem()), 0o644)?;
        replace_file(&directory.join("ca.key"), new.key_pem(), 0o600)?;
        Ok(directory)
    }
}

/// A certificate with an identity, and its file.
struct Leaf {
    path: PathBuf,
    der: Vec<u8>,
    holder: Holder,
}

/// The directory of the CA's key: at `path` or above it, directly or in `ca`.
fn find_authority(path: &Path) -> Result<PathBuf, Failure> {
    fs::metadata(path).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
    let near = path.ancestors().take(if path.is_dir() { 2 } else { 3 });
    let mut candidates = near.flat_map(|directory| [directory.to_owned(), directory.join("ca")]);
    candidates.find(|directory| directory.join("ca.key").is_file()).ok_or_else(|| {
        Failure::usage(format!(
            "{}: there is no ca.key here; name the directory that `generation setup` or `generation certs ca` wrote. If the key is \
             lost, run `generation certs rotate-ca --lost-key`",
            path.display()
        ))
    })
}

fn is_trusted(certificate: &[u8], authorities: &str) -> bool {
    certificate_blocks(authorities).any(|(_, authority)| is_signed_by(certificate, &authority))
}

/// The certificates at `path` that one of the `trusted` authorities has signed for `cluster`.
fn leaves(path: &Path, trusted: &str, cluster: &str) -> Result<Vec<Leaf>, Failure> {
    let mut leaves = Vec::new();
    for path in pem_files(path)? {
        let bytes = fs::read(&path).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
        let text = String::from_utf8_lossy(&bytes);
        let Some((_, der)) = certificate_blocks(&text).next() else {
            continue;
        };
        let Some(holder) = Holder::of(&der) else { continue };
        if holder.identity.cluster != cluster || !is_trusted(&der, trusted) {
            eprintln!("warning: skipped {}, which another CA has signed", path.display());
        } else if text.contains("PRIVATE KEY") {
            eprintln!(
                "warning: skipped {}, which also holds a private key; keep that in its own file",
                path.display()
            );
        } else {
            leaves.push(Leaf { path, der, holder });
        }
    }
    Ok(leaves)
}

/// `path` if it is a file, or else the PEM files in it and in its subdirectories, sorted.
fn pem_files(path: &Path) -> Result<Vec<PathBuf>, Failure> {
    let list = |directory: &Path| {
        let entries = fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        entries.map_err(|error| Failure::usage(format!("{}: {error}", directory.display())))
    };
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files: Vec<PathBuf> = list(path)?;
    for directory in files.clone().into_iter().filter(|entry| entry.is_dir()) {
        files.extend(list(&directory)?);
    }
    files.retain(|file| file.is_file() && file.extension().is_some_and(|extension| extension == "pem"));
    files.sort();
    Ok(files)
}
