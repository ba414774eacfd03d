//! The keys of encrypted backups on the command line. Options name files, and never hold a key.

use std::path::PathBuf;

use generation_backup::Source;
use generation_backup::encryption::{Identities, generate_key};
use serde_json::json;

use super::print;
use crate::{Exit, Failure, Globals};

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The keys are post-quantum keys of age. Give FILE.pub to whatever takes backups. Keep FILE away from the \
    nodes, and keep a copy: without it, no backup that is encrypted to it can be restored."
)]
pub(super) struct Keygen {
    /// The new file for the secret key. The public key is written to FILE.pub.
    #[arg(value_name = "FILE")]
    path: PathBuf,
}

/// The option of the subcommands that decrypt.
#[derive(Debug, clap::Args)]
pub(super) struct IdentityFile {
    /// Decrypt the backup with a secret key in this file, which may be a pipe.
    #[arg(long, value_name = "FILE")]
    identity_file: Option<PathBuf>,
}

impl Keygen {
    pub(super) fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let public = generate_key(&self.path)?;
        let secret = self.path.to_string_lossy();
        let public = public.to_string_lossy();
        let json = json!({ "identity_file": secret, "recipients_file": public });
        let text = format!(
            "wrote the secret key to {secret}, and the public key to {public}\n\
             keep a copy of {secret} away from the nodes: a restore needs it"
        );
        print(globals, &json, &text)
    }
}

impl IdentityFile {
    /// The secret keys, if a file was named.
    pub(super) fn read(&self) -> Result<Option<Identities>, Failure> {
        Ok(self.identity_file.as_deref().map(Identities::read).transpose()?)
    }

    /// Returns a warning if an identity file was given for an unencrypted backup, because the user probably believes it to be encrypted.
    pub(super) fn warning(&self, source: &Source) -> Option<String> {
        let is_unused = self.identity_file.is_some() && !source.is_encrypted();
        is_unused.then(|| format!("--identity-file is not used: there is no encryption in {source}"))
    }
}
