//! The changes that the commands make to a policy. An error is a message for the user.

use std::num::NonZeroU64;

use bytesize::ByteSize;
use generation_access::{BOOTSTRAP, Denial, Kind, Name, Policy, Serial, Subject, Token};

use super::shadowing;
use super::show::list;

/// What is revoked or reinstated.
#[derive(Debug)]
pub(super) enum Target {
    Name(Subject),
    Serial(Serial),
}

/// A limit for one second; `None` is no limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rate(Option<NonZeroU64>);

pub(super) fn parse_operations(text: &str) -> Result<Rate, String> {
    rate(text, text.parse().ok()).ok_or_else(|| "give a number from 1, or `none`".to_owned())
}

pub(super) fn parse_bytes(text: &str) -> Result<Rate, String> {
    let bytes = text.parse::<ByteSize>().ok().map(|size| size.as_u64());
    rate(text, bytes).ok_or_else(|| "give a size above 0, such as 10MiB, or `none`".to_owned())
}

/// The numbers of a policy file are signed.
fn rate(text: &str, number: Option<u64>) -> Option<Rate> {
    let number = number
        .filter(|number| i64::try_from(*number).is_ok())
        .and_then(NonZeroU64::new);
    (number.is_some() || text == "none").then_some(Rate(number))
}

pub(super) fn limit(
    policy: &mut Policy,
    role: &Name,
    operations: Option<Rate>,
    bytes: Option<Rate>,
) -> Result<(), String> {
    check_roles(policy, [role])?;
    let limits = policy.limits.entry(role.clone()).or_default();
    limits.operations_per_second = operations.map_or(limits.operations_per_second, |rate| rate.0);
    limits.bytes_per_second = bytes.map_or(limits.bytes_per_second, |rate| rate.0);
    policy.limits.retain(|_, limits| !limits.is_none());
    Ok(())
}

pub(super) fn deny(policy: &mut Policy, role: &Name, action: Denial, is_denied: bool) -> Result<(), String> {
    check_roles(policy, [role])?;
    let denied = policy.deny.entry(role.clone()).or_default();
    denied.remove(&action);
    denied.extend(is_denied.then_some(action));
    policy.deny.retain(|_, denied| !denied.is_empty());
    Ok(())
}

pub(super) fn delete_role(policy: &mut Policy, name: &Name) -> Result<(), String> {
    let bound = policy.bindings.iter().filter(|(_, roles)| roles.contains(name));
    let tokens = policy.tokens.iter().filter(|(_, token)| token.roles.contains(name));
    let tokens = tokens.map(|(name, _)| format!("token/{name}"));
    let holders: Vec<String> = bound.map(|(subject, _)| subject.to_string()).chain(tokens).collect();
    if !holders.is_empty() {
        return Err(format!(
            "the role `{name}` is in use: unbind it from {} first",
            list(holders)
        ));
    }
    policy.limits.remove(name);
    policy.deny.remove(name);
    policy
        .roles
        .remove(name)
        .map(drop)
        .ok_or_else(|| format!("there is no role `{name}`"))
}

pub(super) fn bind(policy: &mut Policy, identity: &Subject, roles: &[Name], is_forced: bool) -> Result<(), String> {
    check_roles(policy, roles)?;
    if !is_forced {
        shadowing::check(policy, identity, roles)?;
    }
    let bound = match identity.kind() {
        Kind::Token => &mut token(policy, identity.name())?.roles,
        _ => policy.bindings.entry(identity.clone()).or_default(),
    };
    bound.extend(roles.iter().cloned());
    Ok(())
}

/// Without `roles`, it removes all.
pub(super) fn unbind(policy: &mut Policy, identity: &Subject, roles: &[Name]) -> Result<(), String> {
    let bound = match identity.kind() {
        Kind::Token => &mut token(policy, identity.name())?.roles,
        _ => policy.bindings.get_mut(identity).ok_or_else(|| {
            format!("{identity} has no binding of its own; `generation access show` lists the bindings")
        })?,
    };
    if let Some(role) = roles.iter().find(|role| !bound.contains(*role)) {
        return Err(format!("{identity} is not bound to the role `{role}`"));
    }
    bound.retain(|role| !roles.is_empty() && !roles.contains(role));
    policy.bindings.retain(|_, roles| !roles.is_empty());
    Ok(())
}

pub(super) fn add_token(policy: &mut Policy, name: &Name, token: &Token) -> Result<(), String> {
    check_roles(policy, &token.roles)?;
    if policy.revoked.names.contains(format!("token/{name}").as_str()) {
        return Err(format!("token/{name} is revoked: reinstate it, or choose another name"));
    }
    if policy.tokens.entry(name.clone()).or_insert_with(|| token.clone()) != token {
        return Err(format!("token/{name} exists: revoke it, or choose another name"));
    }
    Ok(())
}

pub(super) fn revoke_token(policy: &mut Policy, name: &Name) -> Result<(), String> {
    let identity = format!("token/{name}").parse().map_err(|error| format!("{error}"))?;
    revoke(policy, &Target::Name(identity))
}

/// A token of the policy is deleted, so that its name can be used again.
pub(super) fn revoke(policy: &mut Policy, target: &Target) -> Result<(), String> {
    match target {
        Target::Name(identity) if identity.kind() == Kind::Token && identity.as_str() != BOOTSTRAP => {
            token(policy, identity.name())?;
            policy.tokens.remove(identity.name());
        }
        Target::Name(identity) => policy.revoked.names.extend([identity.clone()]),
        Target::Serial(serial) => policy.revoked.serials.extend([serial.clone()]),
    }
    Ok(())
}

pub(super) fn reinstate(policy: &mut Policy, target: &Target) -> Result<(), String> {
    let (was_revoked, name) = match target {
        Target::Name(identity) => (policy.revoked.names.remove(identity), identity.to_string()),
        Target::Serial(serial) => (policy.revoked.serials.remove(serial), format!("serial number {serial}")),
    };
    was_revoked
        .then_some(())
        .ok_or_else(|| format!("{name} is not among the revocations"))
}

fn token<'a>(policy: &'a mut Policy, name: &str) -> Result<&'a mut Token, String> {
    let token = policy.tokens.get_mut(name);
    token.ok_or_else(|| "there is no token of that name; `generation access token list` shows the names".to_owned())
}

fn check_roles<'a>(policy: &Policy, roles: impl IntoIterator<Item = &'a Name>) -> Result<(), String> {
    match roles.into_iter().find(|role| !policy.roles.contains_key(*role)) {
        Some(role) => Err(format!(
            "there is no role `{role}`; create it with `generation access role set`"
        )),
        None => Ok(()),
    }
}
