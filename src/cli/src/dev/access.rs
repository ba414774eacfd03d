//! Access control of `generation dev`: an administrator's token, and a policy file where there is no controller. Both outlive a restart.

use std::fs;
use std::path::Path;

use generation_access::{Policy, TokenHash};
use generation_host::policy_file;

use crate::access::new_token;
use crate::certs::write_file;
use crate::{Failure, secrets, shell};

const TOKEN_FILE: &str = "token";
const POLICY_FILE: &str = "policy.toml";

/// The directory's token. The first call creates it.
fn token(data: &Path) -> Result<String, Failure> {
    let path = data.join(TOKEN_FILE);
    match fs::read_to_string(&path).map(|kept| kept.trim_start_matches('\u{feff}').trim().to_owned()) {
        Ok(kept) if !kept.is_empty() => Ok(kept),
        _ => {
            let token = new_token()?;
            write_file(&path, format!("{token}\n").as_bytes(), 0o600, true)?;
            Ok(token)
        }
    }
}

/// The token for the output, or where that may reach a log, the shell's words that read it.
pub(super) fn shown_token(data: &Path, json: bool) -> Result<String, Failure> {
    if secrets::may_print(json) {
        secrets::protect_output();
        token(data)
    } else {
        Ok(format!("$(cat {})", shell::quoted(data.join(TOKEN_FILE))))
    }
}

/// The `[access]` section of a node's configuration. It creates the files that the section needs.
pub(super) fn section(data: &Path, is_alone: bool) -> Result<String, Failure> {
    let hash = TokenHash::of(&token(data)?).to_hex();
    let section = format!("\n[access]\nbootstrap_token_sha256 = \"{hash}\"\n");
    if !is_alone {
        return Ok(section);
    }
    let path = data.join(POLICY_FILE);
    if !path.exists() {
        write_file(&path, policy_file::render(&Policy::default()).as_bytes(), 0o600, false)?;
    }
    Ok(format!("{section}policy_file = \"{POLICY_FILE}\"\n"))
}
