//! The decision about one request, and the `Access` requests that a core answers by itself.

use std::net::SocketAddr;

use bytes::Bytes;
use generation_access::messages::{self, Versioned, Whoami};
use generation_access::{Permission, Serial};
use generation_commands::libraries::is_change;
use generation_env::types::stats::NodeStats;
use generation_proto::access::{RevokedSerials, Verb};
use generation_proto::{Operation, Request, Status};

use super::rules::{self, Lack};
use super::{Access, Principal, Proof};

/// What access control makes of a request.
pub(in crate::service) enum Decision {
    Execute,
    /// This is the body of its reply.
    Answer(Bytes),
    Refuse(Status, String),
}

impl Access {
    /// Authorizes a request, and writes it to the audit log if it is refused, administrative, or begins a deletion by prefix. The
    /// Redis listener logs its flushes itself. `is_redis` says that the client is one of its.
    #[inline]
    pub(in crate::service) fn decide(
        &mut self,
        (principal, remote): (&mut Principal, SocketAddr),
        (request, is_redis): (&Request<'_>, bool),
        stats: &mut NodeStats,
    ) -> Decision {
        let operation = &request.operation;
        if let Err(lack) = rules::check(principal, request.options.database, operation)
            && !(is_redis && rules::adds_events(principal, operation))
        {
            return self.deny((principal, remote), operation, &lack, stats);
        }
        if let Some((start, _)) = rules::watched(operation) {
            principal
                .watched
                .add(request.options.database, start, &principal.grants);
        }
        match *operation {
            Operation::Access { verb, body } => self.answer((principal, remote), verb, body, stats),
            Operation::DeletePrefix(step) if step.prefix.is_empty() && !step.dry_run => {
                let who = (principal.name.as_str(), remote);
                let name = "DeletePrefix";
                let verdict = if step.cursor == 0 && !is_redis && !matches!(principal.proof, Proof::Forwarder) {
                    self.admit_flush(who, (name, Some(request.options.database)), stats)
                } else {
                    self.check_flush(who, name, stats)
                };
                verdict.map_or_else(
                    |reason| Decision::Refuse(Status::PermissionDenied, reason),
                    |()| Decision::Execute,
                )
            }
            Operation::DeletePrefix(step) if !step.dry_run && !matches!(principal.proof, Proof::Forwarder) => {
                let who = (principal.name.as_str(), remote);
                let detail = format!(
                    "database {}, shard {}, prefix {}",
                    request.options.database,
                    step.shard,
                    rules::show(step.prefix)
                );
                self.audit.prefix_deletion(self.now, who, (&detail, step.cursor), stats);
                Decision::Execute
            }
            Operation::Job(procedure)
                if is_change(procedure.program) && !matches!(principal.proof, Proof::Forwarder) =>
            {
                let who = (principal.name.as_str(), remote);
                self.audit.change(
                    self.now,
                    who,
                    "Libraries",
                    "a change of the libraries of functions",
                    stats,
                );
                Decision::Execute
            }
            _ if operation.opcode().is_administrative() => {
                if let Some(detail) = rules::audited(operation) {
                    let who = (principal.name.as_str(), remote);
                    self.audit
                        .change(self.now, who, &rules::name(operation), &detail, stats);
                }
                Decision::Execute
            }
            _ => Decision::Execute,
        }
    }

    #[cold]
    fn deny(
        &mut self,
        (principal, remote): (&Principal, SocketAddr),
        operation: &Operation<'_>,
        lack: &Lack<'_>,
        stats: &mut NodeStats,
    ) -> Decision {
        if self.is_withheld(principal) {
            return Decision::Refuse(Status::NoQuorum, super::NO_POLICY_YET.to_owned());
        }
        stats.requests_rejected += 1;
        stats.requests_denied += 1;
        let name = principal.name.as_str();
        let message = principal.ended.clone().unwrap_or_else(|| lack.message(name));
        self.audit
            .refusal(self.now, (name, remote), &rules::name(operation), &message, stats);
        Decision::Refuse(Status::PermissionDenied, message)
    }

    fn answer(&mut self, who: (&Principal, SocketAddr), verb: Verb, body: &[u8], stats: &mut NodeStats) -> Decision {
        match verb {
            Verb::Whoami => Decision::Answer(messages::encode(&self.whoami(who.0)).into()),
            Verb::RevokedSerials => {
                let revoked = RevokedSerials {
                    version: self.version,
                    serials: self.policy.revoked.serials.iter().map(Serial::as_str).collect(),
                };
                Decision::Answer(revoked.encode().into())
            }
            Verb::AuthorizeWatch => Decision::Answer(Bytes::new()),
            Verb::Read if self.has_controller => Decision::Execute,
            Verb::Read | Verb::Enforced => Decision::Answer(self.enforced()),
            _ => {
                let name = (who.0.name.as_str(), who.1);
                let operation = "Access.Write";
                match self.check_write(who.0, body) {
                    Ok(changes) => {
                        self.audit.change(self.now, name, operation, &changes, stats);
                        Decision::Execute
                    }
                    Err(reason) => {
                        stats.requests_rejected += 1;
                        self.audit.refusal(self.now, name, operation, &reason, stats);
                        Decision::Refuse(Status::InvalidArgument, reason)
                    }
                }
            }
        }
    }

    fn whoami(&self, principal: &Principal) -> Whoami {
        let entitlement = self.policy.entitlement(&principal.name);
        Whoami {
            identity: principal.name.clone(),
            grants: self.policy.grants(&entitlement),
            roles: entitlement.roles.into_iter().collect(),
            limits: self.policy.limits_of(&principal.name),
            admin: principal.grants.has(Permission::Admin),
            backup: principal.grants.has(Permission::Backup),
            expires_ms: principal.expires_ms,
            policy_version: self.version,
        }
    }

    /// Checks a new policy, and describes what it changes. Its author must remain an administrator: nothing else proves that somebody
    /// holds credentials that the policy accepts.
    fn check_write(&self, author: &Principal, body: &[u8]) -> Result<String, String> {
        if !self.has_controller {
            return Err("this cluster has no controller, so its policy is a file: set `access.policy_file` on every node, and edit \
                 that file with `generation access --file FILE`"
                .to_owned());
        }
        let Versioned { policy, .. } = messages::decode(body).map_err(|error| error.0)?;
        policy.validate().map_err(|error| error.0)?;
        let name = match &author.proof {
            Proof::Token(hash) if author.name != generation_access::BOOTSTRAP => {
                let token = policy.token(hash);
                let token =
                    token.filter(|(_, token)| token.expires.is_none_or(|expiry| expiry.unix_ms() > self.now_ms));
                token.map(|(name, _)| format!("token/{name}"))
            }
            _ => Some(author.name.clone()),
        };
        if !name.is_some_and(|name| policy.is_administrator(&name, author.serial())) {
            return Err(format!(
                "the change would lock out {}, who may be the last administrator: make it as an administrator who remains one",
                author.name
            ));
        }
        Ok(self.policy.changes(&policy).join("; "))
    }
}
