//! The role and the token that a new cluster gives its Redis application.

use generation_access::messages::Source;
use generation_access::{Grant, Name, Permission, Policy, Token, TokenHash};
use generation_client::Client;

use super::edit;
use super::store::Store;
use crate::Failure;

/// The name of both.
const NAME: &str = "application";

/// Whether the controller has ever stored a policy.
pub(crate) async fn has_stored_policy(client: &Client) -> Result<bool, Failure> {
    let current = Store::Cluster(client.clone()).read().await?;
    Ok(current.source == Source::Controller)
}

/// Stores the role, and a token that has it if there is a `password`.
///
/// The role may do what the password of a Redis server does, apart from administration: every key and channel of every database, and so
/// also flushes, functions and keyspace events.
pub(crate) async fn add(client: &Client, password: Option<TokenHash>) -> Result<(), Failure> {
    let name: Name = NAME.parse().expect("invariant: it is a name");
    let grant = Grant::new([Permission::Read, Permission::Write, Permission::Watch], "");
    let grants = vec![grant.expect("invariant: these permissions take any prefix")];
    let add = |policy: &mut Policy| {
        policy.roles.entry(name.clone()).or_insert_with(|| grants.clone());
        let Some(sha256) = password else { return Ok(()) };
        let roles = [name.clone()].into();
        let expires = None;
        edit::add_token(policy, &name, &Token { sha256, roles, expires })
    };
    let outcome = Store::Cluster(client.clone()).change(add).await?;
    super::note_pending(&outcome);
    Ok(())
}
