//! The output of `generation access`, as text or JSON. Only `export` shows the hashes of tokens.

use std::fmt::Display;

use generation_access::messages::{Current, Source, Whoami};
use generation_access::{Expiry, Explanation, Name, Policy, Token};
use serde_json::{Value, json};

use super::store::Outcome;

pub(super) fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if items.is_empty() {
        "none".to_owned()
    } else {
        items.join(", ")
    }
}

pub(super) fn policy(current: &Current, now_ms: u64, json: bool) -> String {
    let Current {
        version,
        source,
        policy,
        ..
    } = current;
    if json {
        let tokens = policy
            .tokens
            .iter()
            .map(|(name, token)| token_json(name, token, now_ms));
        let tokens: Vec<Value> = tokens.collect();
        return lines([json!({
            "version": version, "source": source, "roles": policy.roles, "bindings": policy.bindings, "tokens": tokens,
            "revoked": policy.revoked, "limits": policy.limits, "deny": policy.deny,
        })]);
    }
    let mut text = match source {
        Source::Default => "The default policy\n".to_owned(),
        Source::File => format!("Policy {version}, from a file\n"),
        Source::Controller => format!("Policy {version}, from the controller\n"),
    };
    let roles = policy.roles.iter().flat_map(|(name, grants)| {
        let rows = grants.iter().map(move |grant| (name.to_string(), grant.to_string()));
        rows.chain(grants.is_empty().then(|| (name.to_string(), "nothing".to_owned())))
    });
    let limits = policy
        .limits
        .iter()
        .map(|(role, limits)| (role.to_string(), limits.to_string()));
    let denied = policy
        .deny
        .iter()
        .map(|(role, denied)| (role.to_string(), list(denied)));
    let bindings = policy
        .bindings
        .iter()
        .map(|(subject, roles)| (subject.to_string(), list(roles)));
    let names = policy
        .revoked
        .names
        .iter()
        .map(|name| ("name".to_owned(), name.to_string()));
    let serials = policy.revoked.serials.iter();
    let serials = serials.map(|serial| ("serial".to_owned(), serial.to_string()));
    for (title, rows) in [
        ("Roles", table("  ", roles)),
        ("Limits", table("  ", limits)),
        ("Denied", table("  ", denied)),
        ("Bindings", table("  ", bindings)),
        ("Tokens", table("  ", token_rows(policy, now_ms))),
        ("Revoked", table("  ", names.chain(serials))),
    ] {
        if !rows.is_empty() {
            text.extend(["\n", title, "\n", &rows]);
        }
    }
    text
}

pub(super) fn tokens(policy: &Policy, now_ms: u64, json: bool) -> String {
    if json {
        return lines(
            policy
                .tokens
                .iter()
                .map(|(name, token)| token_json(name, token, now_ms)),
        );
    }
    table("", token_rows(policy, now_ms))
}

pub(super) fn whoami(whoami: &Whoami, json: bool) -> String {
    if json {
        return lines([json!(whoami)]);
    }
    let expires = whoami.expires_ms.map(|ms| ("expires", Expiry::at_ms(ms).to_string()));
    let grants = whoami.grants.iter().map(|grant| ("may", grant.to_string()));
    let rows = [("identity", whoami.identity.clone()), ("roles", list(&whoami.roles))];
    let limits = (!whoami.limits.is_none()).then(|| ("limits", whoami.limits.to_string()));
    let rows = rows.into_iter().chain(grants).chain(limits).chain(expires);
    table("", rows.map(|(label, text)| (label.to_owned(), text)))
}

pub(super) fn explanation(explanation: &Explanation, json: bool) -> String {
    if json {
        return lines([json!(explanation)]);
    }
    let verdict = if explanation.allowed { "allowed\n" } else { "denied\n" };
    verdict.to_owned() + &lines(explanation.reasons.iter().map(|reason| format!("  {reason}")))
}

pub(super) fn changes(changes: &[String], json: bool) -> String {
    match changes {
        _ if json => lines([json!({ "changes": changes })]),
        [] => lines(["nothing to change"]),
        _ => lines(changes),
    }
}

pub(super) fn outcome(outcome: &Outcome, json: bool) -> String {
    if json {
        return lines([
            json!({ "version": outcome.version, "changes": outcome.changes, "pending_nodes": outcome.pending }),
        ]);
    }
    changes(&outcome.changes, false)
}

fn has_expired(token: &Token, now_ms: u64) -> bool {
    token.expires.is_some_and(|expiry| expiry.unix_ms() <= now_ms)
}

fn token_json(name: &Name, token: &Token, now_ms: u64) -> Value {
    json!({ "name": name, "roles": token.roles, "expires": token.expires, "expired": has_expired(token, now_ms) })
}

fn token_rows(policy: &Policy, now_ms: u64) -> impl Iterator<Item = (String, String)> {
    policy.tokens.iter().map(move |(name, token)| {
        let verb = if has_expired(token, now_ms) {
            "expired"
        } else {
            "expires"
        };
        let end = token.expires.map(|expiry| format!(" ({verb} {expiry})"));
        (name.to_string(), list(&token.roles) + &end.unwrap_or_default())
    })
}

fn table(indent: &str, rows: impl Iterator<Item = (String, String)>) -> String {
    let rows: Vec<(String, String)> = rows.collect();
    let width = rows.iter().map(|(label, _)| label.len()).max().unwrap_or(0);
    lines(
        rows.iter()
            .map(|(label, text)| format!("{indent}{label:width$}  {text}")),
    )
}

fn lines(lines: impl IntoIterator<Item = impl Display>) -> String {
    lines.into_iter().map(|line| line.to_string() + "\n").collect()
}
