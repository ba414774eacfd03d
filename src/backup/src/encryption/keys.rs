//! The files that hold keys, as `age-keygen` writes them and as people edit them.
//!
//! A file has one key on a line, and `#` begins a comment. A key is *post-quantum* (ML-KEM-768 with X25519) or *classic* (X25519).
//! Any line may hold a secret key, and a user may pass a secret key in place of a path. So error messages never quote a line, or a path
//! that contains a secret key.

use std::borrow::Cow;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use age::secrecy::ExposeSecret as _;
use encoding_rs::UTF_8;
use ring::agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral};
use ring::rand::SystemRandom;

use crate::{Error, gitignore};

/// The most keys in a file.
pub(super) const MAX_KEYS: usize = 32;

/// The longest file.
const MAX_FILE_BYTES: usize = 1 << 20;

const PUBLIC_PREFIX: &str = "age1";
const SECRET_PREFIX: &str = "AGE-SECRET-KEY-";

/// How many of a public key's last characters name it in manifests and messages.
const LABEL_LEN: usize = 8;

/// Public keys, to all of which a backup is encrypted.
#[derive(Clone)]
pub struct Recipients(Arc<[Key<dyn age::Recipient + Send + Sync>]>);

/// Secret keys. Decrypting a backup needs the secret key of one of its recipients.
#[derive(Clone)]
pub struct Identities(Arc<[Key<dyn age::Identity + Send + Sync>]>);

struct Key<K: ?Sized> {
    /// The public key as text.
    public: String,
    key: Box<K>,
}

impl Recipients {
    /// Reads a file of public keys. One that holds a secret key is refused, so that no node is given one. The call blocks.
    pub fn read(path: &Path) -> Result<Self, Error> {
        read(path, "recipients file", Self::parse)
    }

    fn parse(text: &str) -> Result<Self, String> {
        if holds_secret_key(text) {
            let problem = "it holds a secret key, which must stay away from whatever takes backups; use a file with only the \
                           public key, which begins with age1";
            return Err(problem.to_owned());
        }
        let keys = keys(text, "public key", PUBLIC_PREFIX, |line| recipient(line).map(Some))?;
        let recipients = Self(keys.into());
        match recipients.encryptor() {
            Some(_) => Ok(recipients),
            None => Err("it mixes post-quantum keys (age1pq1…) with classic ones; keep one kind".to_owned()),
        }
    }

    /// Starts an age file, unless the keys cannot be used together.
    pub(super) fn encryptor(&self) -> Option<age::Encryptor> {
        age::Encryptor::with_recipients(self.0.iter().map(|key| &*key.key as &dyn age::Recipient)).ok()
    }

    pub(super) fn labels(&self) -> Vec<String> {
        self.0.iter().map(Key::label).collect()
    }
}

impl Identities {
    /// Reads a file of secret keys. It may be a pipe. The call blocks.
    pub fn read(path: &Path) -> Result<Self, Error> {
        read(path, "identity file", Self::parse)
    }

    fn parse(text: &str) -> Result<Self, String> {
        // `age-keygen` prints the public key too.
        let parse = |line: &str| match identity(line) {
            Some(key) => Some(Some(key)),
            None => recipient(line).map(|_| None),
        };
        Ok(Self(keys(text, "secret key", SECRET_PREFIX, parse)?.into()))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &dyn age::Identity> {
        self.0.iter().map(|key| &*key.key as &dyn age::Identity)
    }

    pub(super) fn labels(&self) -> Vec<String> {
        self.0.iter().map(Key::label).collect()
    }
}

impl<K: ?Sized> Key<K> {
    fn label(&self) -> String {
        format!("{PUBLIC_PREFIX}...{}", &self.public[self.public.len() - LABEL_LEN..])
    }
}

/// Whether a text has a secret key of age in it, and so must not be shown.
fn holds_secret_key(text: &str) -> bool {
    text.to_ascii_uppercase().contains(SECRET_PREFIX)
}

/// Generates a post-quantum key pair, and returns the path of the public key.
///
/// The secret key is written to `path`, which only its owner may read. The public key is written to `path` with `.pub` appended. It fails
/// if either file exists. The call blocks.
pub fn generate_key(path: &Path) -> Result<PathBuf, Error> {
    let identity = age::pq::Identity::generate();
    let public = identity.to_public();
    let secret = identity.to_string();
    let text = format!("# public key: {public}\n{}\n", secret.expose_secret());
    gitignore::add_file(path).map_err(|error| Error::Usage(format!("cannot write {}: {error}", path.display())))?;
    create(path, 0o600, &text)?;
    let public_path = path.with_added_extension("pub");
    if let Err(error) = create(&public_path, 0o644, &format!("{public}\n")) {
        // The secret key can be removed safely, because no backup is encrypted to it yet.
        let _ = fs::remove_file(path);
        return Err(error);
    }
    Ok(public_path)
}

/// Creates a file durably, or leaves none.
fn create(path: &Path, mode: u32, text: &str) -> Result<(), Error> {
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::AlreadyExists => Error::Usage(format!(
            "{} exists, and backups may need its key; choose another name",
            path.display()
        )),
        _ => Error::Usage(format!("cannot write {}: {error}", path.display())),
    };
    let created = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let mut file = created.map_err(failed)?;
    let written = file
        .write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .and_then(|()| File::open(path.with_file_name("."))?.sync_all());
    written.map_err(|error| {
        let _ = fs::remove_file(path);
        failed(error)
    })
}

/// Reads and parses a key file. `what` names the kind of file in error messages.
fn read<T>(path: &Path, what: &str, parse: fn(&str) -> Result<T, String>) -> Result<T, Error> {
    let name = path.to_string_lossy();
    if holds_secret_key(&name) {
        return Err(Error::Usage(format!(
            "a secret key was given in place of the path of the {what}; others may have seen it, so replace it, and keep keys in files"
        )));
    }
    let failed = |problem: String| Error::Usage(format!("cannot use the {what} {name}: {problem}"));
    let mut bytes = Vec::new();
    let file = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes));
    if let Err(error) = file {
        let is_key = path.file_name().and_then(|name| recipient(name.to_str()?)).is_some();
        return Err(failed(if is_key {
            "that is a key; put it into a file, and name the file".to_owned()
        } else {
            error.to_string()
        }));
    }
    if bytes.len() > MAX_FILE_BYTES {
        return Err(failed(format!("it is longer than {MAX_FILE_BYTES} bytes")));
    }
    parse(&text_of(&bytes)).map_err(failed)
}

/// Decodes UTF-8, or the UTF-16 that a byte order mark announces. Keys are ASCII, so invalid bytes in comments do not matter.
fn text_of(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

/// The distinct keys of a text. `parse` returns `None` for a line that is wrong, and `Some(None)` for one that is to be skipped.
fn keys<K: ?Sized>(
    text: &str,
    what: &str,
    prefix: &str,
    parse: impl Fn(&str) -> Option<Option<Key<K>>>,
) -> Result<Vec<Key<K>>, String> {
    let mut keys: Vec<Key<K>> = Vec::new();
    let lines = text.lines().flat_map(|line| line.split('\r')).map(content);
    for (line, number) in lines.zip(1_usize..).filter(|(line, _)| !line.is_empty()) {
        let key = parse(line).ok_or_else(|| format!("line {number} is not a {what}: {}", advice(line, prefix)))?;
        keys.extend(key.filter(|key| keys.iter().all(|known| known.public != key.public)));
        if keys.len() > MAX_KEYS {
            return Err(format!("it has more than {MAX_KEYS} keys"));
        }
    }
    if keys.is_empty() {
        return Err(format!("it has no {what}, which is a line that begins with {prefix}"));
    }
    Ok(keys)
}

/// A line without its comment, and without what editors and copying put around a key.
fn content(line: &str) -> &str {
    let is_padding = |c: char| c.is_whitespace() || "\u{feff}\u{200b}\u{1a}\"'`“”‘’".contains(c);
    let line = line.split('#').next().unwrap_or(line).trim_matches(is_padding);
    match line.split_once(':') {
        Some((name, key)) if name.eq_ignore_ascii_case("public key") => key.trim_matches(is_padding),
        _ => line,
    }
}

/// Returns the advice for the error message about a line that is not a valid key.
fn advice(line: &str, prefix: &str) -> String {
    let line = line.to_ascii_lowercase();
    if line.starts_with("age-encryption.org/") || line.contains("begin age encrypted file") {
        "the file is encrypted; pass the output of `age --decrypt` through a pipe".to_owned()
    } else if line.starts_with("ssh-") || line.starts_with("age-plugin-") || line.starts_with("-----begin") {
        "keys of SSH, PGP, TLS and plugins are not supported; `generation backup keygen` makes one".to_owned()
    } else if line.starts_with(&prefix.to_ascii_lowercase()) {
        "it is mistyped, cut short or of a plugin; copy the key again, whole and alone on its line".to_owned()
    } else {
        format!("a key begins with {prefix}, and a comment with #")
    }
}

#[expect(deprecated, reason = "`age-keygen` makes classic keys by default")]
fn recipient(text: &str) -> Option<Key<dyn age::Recipient + Send + Sync>> {
    let public = text.to_ascii_lowercase();
    let key: Box<dyn age::Recipient + Send + Sync> = match public.parse::<age::pq::Recipient>() {
        Ok(key) => Box::new(key),
        Err(_) if has_small_order(&public) => return None,
        Err(_) => Box::new(public.parse::<age::x25519::Recipient>().ok()?),
    };
    Some(Key { public, key })
}

/// Whether a classic public key is one that no secret key has, such as all zeros. age panics when it encrypts to one.
fn has_small_order(public: &str) -> bool {
    let (Ok((_, point)), Ok(own)) = (
        bech32::decode(public),
        EphemeralPrivateKey::generate(&X25519, &SystemRandom::new()),
    ) else {
        return false;
    };
    agree_ephemeral(own, &UnparsedPublicKey::new(&X25519, point), |_| ()).is_err()
}

fn identity(text: &str) -> Option<Key<dyn age::Identity + Send + Sync>> {
    let text = text.to_ascii_uppercase();
    if let Ok(key) = text.parse::<age::pq::Identity>() {
        return Some(Key {
            public: key.to_public().to_string(),
            key: Box::new(key),
        });
    }
    let key = text.parse::<age::x25519::Identity>().ok()?;
    Some(Key {
        public: key.to_public().to_string(),
        key: Box::new(key),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    /// A classic key: its public and its secret text.
    #[expect(deprecated, reason = "such keys are in use")]
    fn classic() -> (String, String) {
        let identity = age::x25519::Identity::generate();
        let secret = identity.to_string().expose_secret().to_owned();
        (identity.to_public().to_string(), secret)
    }

    /// The ways in which people save a file with this key.
    fn spellings(key: &str) -> Vec<Vec<u8>> {
        let texts = [
            key.to_owned(),
            format!("\u{feff}{key}\r\n"),
            format!("# Zoë's\r\r{key}\r"),
            format!("\n \t{key}\u{a0} # the safe\n\n{key}\n"),
            format!("\"{key}\"\n"),
            key.to_ascii_lowercase(),
            key.to_ascii_uppercase(),
        ];
        let mut files = Vec::from(texts.map(String::into_bytes));
        files.push([b"# Zo\xeb\n", key.as_bytes()].concat());
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            files.push(
                format!("\u{feff}# Zoë's\r\n{key}\r\n")
                    .encode_utf16()
                    .flat_map(unit)
                    .collect(),
            );
        }
        files
    }

    #[test]
    fn a_key_is_read_however_its_file_was_saved() {
        let (public, secret) = classic();
        let label = [format!("age1...{}", &public[54..])];
        for file in spellings(&public) {
            assert_eq!(Recipients::parse(&text_of(&file)).unwrap().labels(), label);
        }
        for file in spellings(&secret) {
            assert_eq!(Identities::parse(&text_of(&file)).unwrap().labels(), label);
        }
        let printed = format!("Public key: {public}\n");
        assert_eq!(Recipients::parse(&printed).unwrap().labels(), label);
        assert_eq!(Identities::parse(&(printed + &secret)).unwrap().labels(), label);
    }

    #[test]
    fn a_wrong_file_is_refused_with_its_cause_and_without_its_contents() {
        let (public, secret) = classic();
        let post_quantum = age::pq::Identity::generate().to_public();
        let many: Vec<_> = (0..=MAX_KEYS).map(|_| classic().0).collect();
        let zeros = bech32::encode::<bech32::Bech32>(bech32::Hrp::parse("age").unwrap(), &[0; 32]).unwrap();
        let (head, tail) = secret.split_at(40);
        let for_recipients = [
            (format!("{public}\n# {secret}"), "holds a secret key"),
            (format!("# {public}"), "no public key"),
            (format!("{public}\r\n{}", &public[..61]), "line 2 is not a public key"),
            (zeros, "line 1 is not a public key"),
            (format!("{public} {public}"), "alone on its line"),
            (format!("{public}\n{post_quantum}"), "keep one kind"),
            ("ssh-ed25519 AAAA".to_owned(), "not supported"),
            (tail.to_owned(), "begins with age1"),
            (many.join("\n"), "more than 32"),
        ];
        let for_identities = [
            (public.clone(), "no secret key"),
            (format!("{head}\n{tail}"), "line 1 is not a secret key"),
            ("age-encryption.org/v1\n-> scrypt".to_owned(), "is encrypted"),
        ];
        let errors = for_recipients.map(|(text, cause)| (Recipients::parse(&text).err(), cause));
        let others = for_identities.map(|(text, cause)| (Identities::parse(&text).err(), cause));
        for (error, cause) in errors.into_iter().chain(others) {
            let error = error.expect(cause);
            assert!(error.contains(cause), "{error}");
            assert!(!error.contains(head) && !error.contains(tail), "{error}");
        }
        let error = Identities::read(secret.as_ref()).err().unwrap().to_string();
        assert!(error.contains("in place of the path") && !error.contains(tail));
        let error = Recipients::read(public.as_ref()).err().unwrap().to_string();
        assert!(error.contains("put it into a file"), "{error}");
    }

    #[test]
    fn a_generated_key_is_private_and_replaces_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup.key");
        let public = generate_key(&path).unwrap();
        assert_eq!(public, directory.path().join("backup.key.pub"));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let labels = Recipients::read(&public).unwrap().labels();
        assert!(generate_key(&path).is_err());
        assert_eq!(Identities::read(&path).unwrap().labels(), labels);

        fs::remove_file(&path).unwrap();
        assert!(generate_key(&path).is_err() && !path.exists());
        assert_eq!(Recipients::read(&public).unwrap().labels(), labels);
    }
}
