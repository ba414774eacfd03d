//! The differences between two policies, for the audit log and the command line. They never include a token's hash.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use crate::{Policy, Token};

impl Policy {
    /// One line for each role, limit, denial, binding, token and revocation in which `new` differs.
    pub fn changes(&self, new: &Self) -> Vec<String> {
        let mut lines = Vec::new();
        compare(
            "role ",
            &self.roles,
            &new.roles,
            |grants| list(grants, "; "),
            &mut lines,
        );
        compare(
            "limits of role ",
            &self.limits,
            &new.limits,
            ToString::to_string,
            &mut lines,
        );
        compare(
            "denials of role ",
            &self.deny,
            &new.deny,
            |denied| list(denied, ", "),
            &mut lines,
        );
        compare(
            "binding ",
            &self.bindings,
            &new.bindings,
            |roles| list(roles, ", "),
            &mut lines,
        );
        compare("token/", &self.tokens, &new.tokens, describe, &mut lines);
        revocations("", &self.revoked.names, &new.revoked.names, &mut lines);
        revocations(
            "serial number ",
            &self.revoked.serials,
            &new.revoked.serials,
            &mut lines,
        );
        lines
    }
}

pub(crate) fn list(items: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if items.is_empty() {
        "none".to_owned()
    } else {
        items.join(separator)
    }
}

fn describe(token: &Token) -> String {
    let roles = list(&token.roles, ", ");
    match token.expires {
        Some(expires) => format!("{roles}, until {expires}"),
        None => roles,
    }
}

fn compare<K: Ord + Display, V: PartialEq>(
    what: &str,
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
    describe: impl Fn(&V) -> String,
    lines: &mut Vec<String>,
) {
    let removed = old.keys().filter(|key| !new.contains_key(key));
    lines.extend(removed.map(|key| format!("remove {what}{key}")));
    let changed = new.iter().filter(|(key, value)| old.get(key) != Some(value));
    lines.extend(changed.map(|(key, value)| format!("set {what}{key}: {}", describe(value))));
}

fn revocations<T: Ord + Display>(what: &str, old: &BTreeSet<T>, new: &BTreeSet<T>, lines: &mut Vec<String>) {
    lines.extend(new.difference(old).map(|item| format!("revoke {what}{item}")));
    lines.extend(old.difference(new).map(|item| format!("reinstate {what}{item}")));
}

#[cfg(test)]
mod tests {
    use crate::policy::tests::{example, policy};
    use crate::{Policy, TokenHash};

    #[test]
    fn changes_name_everything_but_the_hashes() {
        let new = policy(example());
        assert_eq!(new.changes(&new), [""; 0]);
        let lines = Policy::default().changes(&new);
        for wanted in [
            "remove role client",
            "set role app: read, write on prefix \"app/\"",
            "remove binding client/*",
            "set token/ci: app, until 2030-01-01T00:00:00Z",
            "revoke serial number a0b",
        ] {
            assert!(lines.iter().any(|line| line == wanted), "{wanted}: {lines:?}");
        }
        assert!(!lines.concat().contains(&TokenHash::of("secret").to_hex()[..8]));
    }
}
