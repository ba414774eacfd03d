//! An access policy as a TOML file, and the thread that reloads it.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use generation_access::{MAX_POLICY_BYTES, Policy};
use generation_env::types::access::{LoadedPolicy, PolicyFile};

/// How often the file is read. New contents count once two reads agree, so that a file that is being written is not taken in part.
const INTERVAL: Duration = Duration::from_millis(250);

/// The longest file, with its comments and spacing.
const MAX_FILE_BYTES: u64 = 8 * MAX_POLICY_BYTES as u64;

/// Why a policy file cannot be used. The message names the file, and the line where that is known.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PolicyFileError(String);

/// Reads and validates a policy: TOML, or JSON as `generation access export --json` writes it.
pub fn load(path: &Path) -> Result<Policy, PolicyFileError> {
    parse(path, &read(path)?)
}

/// The text of a policy's file.
#[expect(clippy::missing_panics_doc, reason = "every policy can be written as TOML")]
pub fn render(policy: &Policy) -> String {
    toml::to_string(policy).expect("invariant: a policy has only tables, arrays and strings")
}

fn read(path: &Path) -> Result<String, PolicyFileError> {
    let failed = |problem: &dyn std::fmt::Display| PolicyFileError(format!("{}: {problem}", path.display()));
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    if read.map_err(|error| failed(&error))? as u64 > MAX_FILE_BYTES {
        return Err(failed(&format_args!(
            "it is longer than the limit of {MAX_FILE_BYTES} bytes"
        )));
    }
    String::from_utf8(bytes).map_err(|_| failed(&"it is not UTF-8; save it in that encoding"))
}

/// A parser's message quotes the value that it did not expect.
fn without_secret(message: &str) -> &str {
    if generation_client::secret::holds_key(message) {
        "a token or key does not belong here; a token is `sha256` and `roles` under [tokens.NAME]"
    } else {
        message
    }
}

fn parse(path: &Path, text: &str) -> Result<Policy, PolicyFileError> {
    let path = path.display();
    let text = text.trim_start_matches('\u{feff}');
    let policy: Policy = if text.trim_start().starts_with('{') {
        serde_json::from_str(text)
            .map_err(|error| PolicyFileError(format!("{path}: {}", without_secret(&error.to_string()))))?
    } else {
        toml::from_str(text).map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            PolicyFileError(format!(
                "{path}:{}: {}",
                before.matches('\n').count() + 1,
                without_secret(error.message())
            ))
        })?
    };
    policy
        .validate()
        .map_err(|error| PolicyFileError(format!("{path}: {error}")))?;
    Ok(policy)
}

/// A policy file that is reloaded until this is dropped.
#[derive(Debug)]
pub struct Reloaded(Mutex<State>);

#[derive(Debug)]
struct State {
    policy: Arc<Policy>,
    version: u64,
    unusable_since: Option<Instant>,
}

impl Reloaded {
    /// Loads the file, and reloads it whenever it changes.
    pub fn start(path: &Path) -> Result<Arc<Self>, PolicyFileError> {
        let text = read(path)?;
        let reloaded = Arc::new(Self(Mutex::new(State::of(parse(path, &text)?))));
        let weak = Arc::downgrade(&reloaded);
        let path = PathBuf::from(path);
        let thread = std::thread::Builder::new().name("policy".into());
        thread
            .spawn(move || Self::follow(&weak, &path, text))
            .map_err(|error| PolicyFileError(format!("cannot start the thread that reloads the policy: {error}")))?;
        Ok(reloaded)
    }

    fn follow(weak: &Weak<Self>, path: &Path, text: String) {
        let mut previous = Ok(text.clone());
        let mut handled = Ok(text);
        loop {
            std::thread::sleep(INTERVAL);
            let Some(this) = weak.upgrade() else { return };
            let contents = read(path);
            if contents == previous && contents != handled {
                match contents.clone().and_then(|text| parse(path, &text)).map(State::of) {
                    Ok(state) => *this.state() = state,
                    Err(error) => {
                        let error = error.to_string();
                        tracing::error!(
                            error,
                            "cannot reload the access policy; the last good one stays in force"
                        );
                        this.state().unusable_since.get_or_insert_with(Instant::now);
                    }
                }
                handled.clone_from(&contents);
            }
            previous = contents;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn of(policy: Policy) -> Self {
        Self {
            version: policy.fingerprint(),
            policy: Arc::new(policy),
            unusable_since: None,
        }
    }
}

impl PolicyFile for Reloaded {
    fn current(&self) -> LoadedPolicy {
        let state = self.state();
        LoadedPolicy {
            policy: Arc::clone(&state.policy),
            version: state.version,
            unusable_for: state.unusable_since.map(|since| since.elapsed()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = r#"
[roles]
admin = [{ allow = ["admin"] }]
idle = []

[[roles.app]]
allow = ["read"]
prefix = "caf\u00e9 \"x\"\n"

[bindings]
"admin/*" = ["admin"]

[tokens.ci]
sha256 = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
roles = ["app"]
expires = 2030-01-31T12:00:00Z

[revoked]
serials = ["0A:0B"]
"#;

    #[test]
    fn a_policy_survives_every_form_of_its_file() {
        let path = Path::new("p");
        let policy = parse(path, EXAMPLE).unwrap();
        let windows = format!("\u{feff}{}", EXAMPLE.replace('\n', "\r\n"));
        for text in [render(&policy), windows, serde_json::to_string_pretty(&policy).unwrap()] {
            assert_eq!(parse(path, &text).as_ref(), Ok(&policy), "{text}");
        }
    }

    #[test]
    fn a_mistake_is_reported_with_its_line() {
        for (from, to, wanted) in [
            ("\"read\"", "\"reed\"", "p:7: unknown variant `reed`"),
            ("prefix =", "prefx =", "p:8: unknown field `prefx`"),
            ("admin/*", "admins", "p:11: invalid identity"),
            ("12:00:00Z", "12:00:00", "p:16: invalid time"),
            (EXAMPLE, "", "last administrator"),
        ] {
            let error = parse(Path::new("p"), &EXAMPLE.replace(from, to)).unwrap_err();
            assert!(error.0.contains(wanted), "{error}");
        }
    }
}
