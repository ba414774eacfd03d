//! Refuses a binding that looks like a restriction and is none. Grants only add up, so a narrow role changes nothing for an identity that
//! has a wider one.

use std::collections::BTreeSet;

use generation_access::{DATABASES, Grant, Grants, Kind, Name, Permission, Policy, Subject};

use super::show::list;

/// Checks a binding before it is made. The error names the commands that remove the wider roles.
pub(super) fn check(policy: &Policy, identity: &Subject, roles: &[Name]) -> Result<(), String> {
    let token = policy.tokens.get(identity.name());
    let token = token.filter(|_| identity.kind() == Kind::Token);
    let bindings: Vec<(&Subject, &BTreeSet<Name>)> = policy
        .bindings_of(identity.as_str())
        .chain(token.map(|token| (identity, &token.roles)))
        .collect();
    let is_bound = |role| {
        bindings
            .iter()
            .any(|(subject, bound)| *subject == identity && bound.contains(role))
    };
    if roles.iter().all(|role| is_bound(role) || only_limits(policy, role)) {
        return Ok(());
    }
    let new = compile(policy, roles);
    let held = compile(policy, bindings.iter().flat_map(|(_, bound)| *bound));
    if !includes(&held, &new) {
        return Ok(());
    }
    let mut commands = BTreeSet::new();
    for (subject, bound) in bindings {
        let is_wider = |role: &&Name| !includes(&new, &compile(policy, [*role]));
        let wider: Vec<&str> = bound.iter().filter(is_wider).map(Name::as_str).collect();
        if wider.len() == bound.len() && !wider.is_empty() {
            commands.insert(format!("generation access unbind '{subject}'"));
        } else if !wider.is_empty() {
            commands.insert(format!("generation access unbind '{subject}' {}", wider.join(" ")));
        }
    }
    if commands.is_empty() {
        return Ok(());
    }
    Err(format!(
        "the binding would restrict nothing: grants only add up, and {identity} already has more than those of {}. First run\n  {}\n\
         or pass --force to bind it now and unbind afterwards, which keeps its access in between",
        list(roles),
        Vec::from_iter(commands).join("\n  ")
    ))
}

/// Whether a role is there for its limits or denials, which hold whatever the other roles grant, and not to select keys.
fn only_limits(policy: &Policy, role: &Name) -> bool {
    let is_on_every_key = |grant: &Grant| grant.prefix().is_empty() && grant.databases().is_none();
    (policy.limits.contains_key(role) || policy.deny.contains_key(role))
        && policy
            .roles
            .get(role)
            .is_some_and(|grants| grants.iter().all(is_on_every_key))
}

fn compile<'a>(policy: &Policy, roles: impl IntoIterator<Item = &'a Name>) -> Grants {
    let grants = roles.into_iter().filter_map(|role| policy.roles.get(role));
    Grants::new(&Vec::from_iter(grants.flatten().cloned()))
}

/// Whether `wide` allows all that `narrow` does.
fn includes(wide: &Grants, narrow: &Grants) -> bool {
    (0..DATABASES).all(|database| {
        Permission::ALL.into_iter().all(|permission| {
            let mut prefixes = narrow.in_database(database).prefixes(permission);
            prefixes.all(|prefix| wide.in_database(database).allows(permission, prefix))
        })
    })
}

#[cfg(test)]
mod tests {
    use generation_access::TokenHash;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_binding_is_refused_only_if_wider_roles_include_it() {
        let policy: Policy = serde_json::from_value(json!({
            "roles": {
                "all": [{ "allow": ["read", "write"] }],
                "same": [{ "allow": ["read", "write"] }],
                "reports": [{ "allow": ["read"], "prefix": "reports/" }],
                "second": [{ "allow": ["read", "write"], "databases": [2] }],
                "watcher": [{ "allow": ["watch"], "prefix": "reports/" }],
                "careful": [{ "allow": ["read"] }],
                "careful-reports": [{ "allow": ["read"], "prefix": "reports/" }],
            },
            "deny": { "careful": ["flush"], "careful-reports": ["flush"] },
            "bindings": { "client/web-*": ["all"], "client/web-old": ["reports"], "client/own": ["all", "reports"] },
            "tokens": { "ci": { "sha256": TokenHash::of("secret").to_hex(), "roles": ["all"] } },
        }))
        .unwrap();
        for (identity, role, unbind) in [
            ("client/web-1", "reports", Some("'client/web-*'")),
            ("client/web-a*", "second", Some("'client/web-*'")),
            ("client/web-1", "careful-reports", Some("'client/web-*'")),
            ("client/own", "careful-reports", Some("'client/own' all")),
            ("token/ci", "reports", Some("'token/ci'")),
            ("client/ci", "reports", None),
            ("client/web-1", "same", None),
            ("client/web-1", "watcher", None),
            ("client/web-1", "careful", None),
            ("client/web-old", "reports", None),
        ] {
            let error = check(&policy, &identity.parse().unwrap(), &[role.parse().unwrap()]).err();
            let named = error.as_ref().map(|error| error.lines().nth(1).unwrap().trim());
            let wanted = unbind.map(|words| format!("generation access unbind {words}"));
            assert_eq!(named, wanted.as_deref(), "{identity} {role}");
        }
    }
}
