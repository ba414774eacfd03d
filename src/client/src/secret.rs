//! Recognises a secret that was given in place of something that messages repeat, such as a path or an address.

use std::path::Path;

/// The text that is shown in place of a secret.
pub const HIDDEN: &str = "(hidden)";

/// The beginning of every connection string.
pub const CONNECTION_STRING_PREFIX: &str = "genconn_";

/// The length of a line of PEM, which is also that of the shortest private key in Base64.
const BASE64_KEY_LEN: usize = 64;

/// The length of a token or a gossip key in hexadecimal digits.
const HEX_KEY_LEN: usize = 64;

/// Whether `text` has a private key, a connection string, a token, a gossip key or the secret key of backups in it.
pub fn holds_key(text: &str) -> bool {
    let begins_with_hex_key = |rest: &str| rest.bytes().take_while(u8::is_ascii_hexdigit).count() >= HEX_KEY_LEN;
    let is_gossip_key = |(id, key): (&str, &str)| id.parse::<u16>().is_ok() && begins_with_hex_key(key.trim_start());
    text.contains("PRIVATE KEY-")
        || text.contains(CONNECTION_STRING_PREFIX)
        || text.to_ascii_uppercase().contains("AGE-SECRET-KEY-")
        || text.split("gen_").skip(1).any(begins_with_hex_key)
        || text
            .split(['\n', '/', '=', '"'])
            .filter_map(|line| line.split_once(':'))
            .any(is_gossip_key)
        || text
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '+' && c != '/')
            .any(is_base64_key)
}

/// Whether `text` has a key in it, or an address that may have a password.
pub fn holds_secret(text: &str) -> bool {
    let has_password = |(credentials, _): (&str, &str)| {
        let credentials = credentials.split_once("://").map(|(_, rest)| rest);
        credentials.is_some_and(|credentials| credentials.contains(':'))
    };
    holds_key(text) || text.contains("password=") || text.rsplit_once('@').is_some_and(has_password)
}

/// Returns `text`, or [`HIDDEN`] if it holds a secret.
pub fn shown(text: &str) -> &str {
    if holds_secret(text) { HIDDEN } else { text }
}

/// Returns `path`, or [`HIDDEN`] if it holds a secret.
pub fn shown_path(path: &Path) -> &Path {
    if holds_secret(&path.to_string_lossy()) {
        Path::new(HIDDEN)
    } else {
        path
    }
}

/// A path can consist of the characters of Base64 too, but it has few capitals. About two fifths of a key's characters are capitals.
fn is_base64_key(word: &str) -> bool {
    word.len() >= BASE64_KEY_LEN && word.bytes().filter(u8::is_ascii_uppercase).count() >= word.len() / 5
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_told_from_paths_and_addresses() {
        let hex = "5a".repeat(32);
        for secret in [
            "-----BEGIN EC PRIVATE KEY-----\\nMHcC",
            "/etc/MC4CAQAwBQYDK2VwBCIEIaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa",
            "age-secret-key-1qq",
            "\"genconn_AEAA",
            &format!("gen_{hex}"),
            &format!("# Keys\n1: {hex}\n"),
            "rediss://:a/b@c@db:6379/0",
            "postgres://db/x?password=a",
        ] {
            assert_eq!(shown(secret), HIDDEN, "{secret}");
        }
        for harmless in [
            "/Users/Alice/Projects/Service2/deployment/production/certificates/client.key",
            &format!("/var/lib/docker/overlay2/{hex}/sha256:{hex}/client.key"),
            "postgres://backup@db:5432/ops",
            "read@1,4-5:app/",
            "[::1]:7400",
        ] {
            assert_eq!(shown(harmless), harmless);
        }
    }
}
