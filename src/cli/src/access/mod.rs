//! `generation access`: shows and changes the access policy, in the controller or in a file.

pub(crate) mod application;
mod edit;
pub(crate) mod guard;
mod shadowing;
mod show;
mod store;

use std::io::Write as _;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use generation_access::{
    DATABASES, Denial, Expiry, Grant, Name, Permission, Policy, Question, Serial, Subject, Token, TokenHash,
};
use generation_host::policy_file;
use generation_host::tls::check::facts;
use generation_host::tls::identity::Identity;
use generation_proto::text_file::without_byte_order_marks;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::json;

use self::guard::Guard;
use self::store::{Outcome, Store};
use super::connection::{Connection, block_on, positive_duration};
use super::serve::print;
use super::{Exit, Failure, Globals};

/// Options of `generation access`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation access role set app --grant read,write,watch:app/\n  \
    generation access unbind 'client/*'                  # clients lose access to every key\n  \
    generation access bind client/web app\n  \
    generation access token create ci --role app --expires 30d\n  \
    generation access explain client/web write app/a\n  \
    generation access revoke --certificate certs/client-web.pem\n\n\
    A change returns when the nodes that can be reached enforce it.")]
pub struct Args {
    #[command(flatten)]
    connection: Connection,
    /// Use this policy file instead of the cluster's controller. A change creates it from the default policy.
    #[arg(long, value_name = "FILE", global = true)]
    file: Option<PathBuf>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show the roles, bindings, tokens and revocations.
    Show,
    /// Show this client's identity and grants.
    Whoami,
    /// Explain whether an identity has a permission. Exits 1 if it does not.
    Explain {
        /// client/NAME, admin/NAME, node/ID or token/NAME.
        identity: Subject,
        /// read, write, watch, backup or admin.
        permission: Permission,
        /// The key, or the prefix of a scan or a watch [default: every key]
        key: Option<std::ffi::OsString>,
        /// The database of the key.
        #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(..=i64::from(DATABASES - 1)))]
        database: u8,
        /// Serial number of the identity's certificate.
        #[arg(long, value_name = "HEX")]
        serial: Option<Serial>,
    },
    /// Define and delete roles.
    #[command(subcommand)]
    Role(RoleCommand),
    /// Give roles to certificates or to a token. Exits 1 if wider roles of the identity would leave them without effect.
    Bind {
        /// client/NAME, admin/NAME, node/ID or token/NAME. A certificate's name may end in `*`.
        identity: Subject,
        /// The roles.
        #[arg(required = true, value_name = "ROLE", value_delimiter = ',')]
        roles: Vec<Name>,
        /// Bind the roles even if they restrict nothing.
        #[arg(long)]
        force: bool,
    },
    /// Take roles from certificates or from a token.
    Unbind {
        /// As it was bound.
        identity: Subject,
        /// The roles [default: all]
        #[arg(value_name = "ROLE", value_delimiter = ',')]
        roles: Vec<Name>,
    },
    /// Create, list and revoke tokens.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Refuse an identity or one certificate, and close its connections.
    Revoke {
        #[command(flatten)]
        credential: Credential,
        /// Revoke a certificate that a node uses even if a shard or the controller loses its majority.
        #[arg(long)]
        force: bool,
    },
    /// Undo a revocation.
    Reinstate(Credential),
    /// Print the policy as a policy file.
    Export,
    /// Replace the policy with that of a file.
    Apply {
        /// The file, as `export` prints it.
        #[arg(value_name = "POLICY")]
        policy: PathBuf,
        /// Show the changes without making them.
        #[arg(long)]
        dry_run: bool,
        /// Revoke a certificate that a node uses even if a shard or the controller loses its majority.
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, clap::Subcommand)]
enum RoleCommand {
    /// Create a role, or replace its grants.
    Set {
        /// Its name.
        name: Name,
        /// Permissions on a key prefix, such as `read,write:app/`. Without a prefix they apply to every key. Can be repeated.
        ///
        /// A prefix is one of database 0, unless databases are listed: `read,write@1,4-7:app/`.
        #[arg(long = "grant", required = true, value_name = "PERMISSIONS[@DATABASES][:PREFIX]")]
        grants: Vec<Grant>,
    },
    /// Limit what each identity with a role may do in a second on each node. A limit that is left out stays as it is.
    #[command(group = clap::ArgGroup::new("rate").required(true).multiple(true))]
    Limit {
        /// The role.
        name: Name,
        /// Reads and writes a second, or `none`.
        #[arg(long, group = "rate", value_name = "COUNT", value_parser = edit::parse_operations)]
        operations: Option<edit::Rate>,
        /// Bytes of requests and replies a second, such as 10MiB, or `none`.
        #[arg(long, group = "rate", value_name = "SIZE", value_parser = edit::parse_bytes)]
        bytes: Option<edit::Rate>,
    },
    /// Deny an action to every identity with a role, whatever its grants.
    Deny {
        /// The role.
        name: Name,
        /// flush: FLUSHDB, FLUSHALL, and deleting all keys of a database with one request.
        action: Denial,
        /// Remove the denial.
        #[arg(long)]
        undo: bool,
    },
    /// Delete a role that nobody has.
    Delete {
        /// Its name.
        name: Name,
    },
}

#[derive(Debug, clap::Subcommand)]
enum TokenCommand {
    /// Create a token and print it. It cannot be shown again.
    Create {
        /// Its name.
        name: Name,
        /// Its role. Can be repeated.
        #[arg(long = "role", required = true, value_name = "ROLE", value_delimiter = ',')]
        roles: Vec<Name>,
        /// Its lifetime, such as 12h or 30d [default: unlimited]
        #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
        expires: Option<Duration>,
    },
    /// List the tokens.
    List,
    /// Delete a token, and close its connections.
    Revoke {
        /// Its name.
        name: Name,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct Credential {
    /// client/NAME, admin/NAME or token/NAME: every credential of that name.
    identity: Option<Subject>,
    /// The certificate with this serial number.
    #[arg(long, value_name = "HEX")]
    serial: Option<Serial>,
    /// The certificate in this PEM file.
    #[arg(long, value_name = "FILE")]
    certificate: Option<PathBuf>,
}

impl Credential {
    /// The credential to revoke or reinstate. `cluster` is the name of the one that is changed, if that is known.
    fn target(&self, cluster: Option<&str>) -> Result<edit::Target, Failure> {
        let of_file = |path: &PathBuf| {
            let failed = |problem: &dyn std::fmt::Display| Failure::usage(format!("{}: {problem}", path.display()));
            let pem = std::fs::read(path).map_err(|error| failed(&error))?;
            let der = CertificateDer::from_pem_slice(&without_byte_order_marks(&pem))
                .map_err(|error| failed(&format!("it has no certificate in PEM ({error})")))?;
            let facts = facts(&der).ok_or_else(|| failed(&"it is not an X.509 certificate"))?;
            let identity = Identity::from_certificate(&der).map_err(|_| {
                failed(&"it names no client, administrator or node; to end an authority, remove it from `tls.ca`")
            })?;
            note(&format!("{} is the certificate of {identity}", path.display()));
            if let Some(cluster) = cluster.filter(|cluster| *cluster != identity.cluster) {
                eprintln!(
                    "warning: this changes cluster {cluster}, which never accepts that certificate; choose its own with --config"
                );
            }
            Ok::<_, Failure>(facts.serial)
        };
        let serial = self.certificate.as_ref().map(of_file).transpose()?;
        let serial = serial.or_else(|| self.serial.clone()).map(edit::Target::Serial);
        let target = serial.or_else(|| self.identity.clone().map(edit::Target::Name));
        target.ok_or_else(|| Failure::usage("name an identity, --serial or --certificate"))
    }
}

/// Runs `generation access`.
pub fn run(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    block_on(async {
        let store = match &args.file {
            Some(path) => Store::File(path.clone()),
            None => Store::Cluster(args.connection.connect().await?),
        };
        let exit = execute(&store, args, globals.json).await;
        store.close().await;
        exit
    })
}

/// Draws a token.
pub(crate) fn new_token() -> Result<String, Failure> {
    let mut random = [0; 32];
    getrandom::fill(&mut random)
        .map_err(|error| Failure::new(Exit::Rejected, format!("cannot generate random bytes: {error}")))?;
    Ok(generation_access::token_text(random))
}

async fn execute(store: &Store, args: &Args, json: bool) -> Result<Exit, Failure> {
    let guard = |is_forced| Guard {
        is_forced,
        connection: Some(&args.connection),
    };
    let outcome = match &args.command {
        Command::Show => return print(&show::policy(&store.read().await?, now_ms(), json)),
        Command::Whoami => return print(&show::whoami(&store.whoami().await?, json)),
        Command::Token(TokenCommand::List) => return print(&show::tokens(&store.read().await?.policy, now_ms(), json)),
        Command::Export if json => return print(&format!("{}\n", json!(store.read().await?.policy))),
        Command::Export => return print(&policy_file::render(&store.read().await?.policy)),
        Command::Explain {
            identity,
            permission,
            key,
            database,
            serial,
        } => {
            let question = Question {
                identity: identity.as_str(),
                serial: serial.as_ref(),
                permission: *permission,
                key: key.as_ref().map_or(&[], |key| key.as_encoded_bytes()),
                now_ms: now_ms(),
            };
            let explanation = store.explain(identity, *database, &question).await?;
            print(&show::explanation(&explanation, json))?;
            return Ok(if explanation.allowed { Exit::Ok } else { Exit::Rejected });
        }
        Command::Token(TokenCommand::Create { name, roles, expires }) => {
            return create_token(store, name, roles, *expires, json).await;
        }
        Command::Token(TokenCommand::Revoke { name }) => {
            store.change(|policy| edit::revoke_token(policy, name)).await?
        }
        Command::Role(RoleCommand::Set { name, grants }) => {
            if grants.iter().any(|grant| grant.prefix().ends_with(b"*")) {
                note("a prefix is taken literally: it matches only keys that contain its `*`");
            }
            let set = |policy: &mut Policy| {
                policy.roles.insert(name.clone(), grants.clone());
                Ok(())
            };
            store.change(set).await?
        }
        Command::Role(RoleCommand::Limit {
            name,
            operations,
            bytes,
        }) => {
            store
                .change(|policy| edit::limit(policy, name, *operations, *bytes))
                .await?
        }
        Command::Role(RoleCommand::Deny { name, action, undo }) => {
            store.change(|policy| edit::deny(policy, name, *action, !*undo)).await?
        }
        Command::Role(RoleCommand::Delete { name }) => store.change(|policy| edit::delete_role(policy, name)).await?,
        Command::Bind { identity, roles, force } => {
            let outcome = store
                .change(|policy| edit::bind(policy, identity, roles, *force))
                .await?;
            note_patterns(&outcome.policy, identity);
            outcome
        }
        Command::Unbind { identity, roles } => {
            let outcome = store.change(|policy| edit::unbind(policy, identity, roles)).await?;
            note_patterns(&outcome.policy, identity);
            outcome
        }
        Command::Revoke { credential, force } => {
            let target = credential.target(store.cluster_name().await.as_deref())?;
            store
                .change_guarded(guard(*force), |policy| edit::revoke(policy, &target))
                .await?
        }
        Command::Reinstate(credential) => {
            let target = credential.target(None)?;
            store.change(|policy| edit::reinstate(policy, &target)).await?
        }
        Command::Apply { policy, dry_run, force } => {
            let new = policy_file::load(policy).map_err(|error| Failure::usage(error.to_string()))?;
            if *dry_run {
                return print(&show::changes(&store.dry_run(guard(*force), &new).await?, json));
            }
            let replace = |policy: &mut Policy| {
                policy.clone_from(&new);
                Ok(())
            };
            store.change_guarded(guard(*force), replace).await?
        }
    };
    note_pending(&outcome);
    print(&show::outcome(&outcome, json))
}

async fn create_token(
    store: &Store,
    name: &Name,
    roles: &[Name],
    lifetime: Option<Duration>,
    json: bool,
) -> Result<Exit, Failure> {
    let text = new_token()?;
    let end = |lifetime: Duration| now_ms().saturating_add(u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX));
    let token = Token {
        sha256: TokenHash::of(&text),
        roles: roles.iter().cloned().collect(),
        expires: lifetime.map(end).map(Expiry::at_ms),
    };
    let outcome = store.change(|policy| edit::add_token(policy, name, &token)).await?;
    note_pending(&outcome);
    crate::secrets::protect_output();
    if !json {
        note("this is the only time that the token is shown");
        return print(&format!("{text}\n"));
    }
    let version = outcome.version;
    let pending = &outcome.pending;
    let created = json!({
        "name": name, "token": text, "roles": token.roles, "expires": token.expires, "version": version, "pending_nodes": pending,
    });
    print(&format!("{created}\n"))
}

/// Grants add up, so a binding does not restrict an identity that a pattern matches too.
fn note_patterns(policy: &Policy, identity: &Subject) {
    let others = policy
        .bindings_of(identity.as_str())
        .filter(|(subject, _)| *subject != identity);
    for (pattern, roles) in others {
        note(&format!(
            "{identity} also has the roles of {pattern}: {}",
            show::list(roles)
        ));
    }
}

fn note_pending(outcome: &Outcome) {
    for node in &outcome.pending {
        note(&format!(
            "node {node} has not confirmed the change, and enforces its last policy until it reaches the controller"
        ));
    }
}

fn note(text: &str) {
    // Standard error may be closed.
    let _ = writeln!(std::io::stderr(), "note: {text}");
}

fn now_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis() as u64
}
