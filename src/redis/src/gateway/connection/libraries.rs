//! The end of a connection's request about the [libraries](crate::gateway::requests::functions).

use generation_commands::libraries::Answer;
use generation_proto::Reply;

use super::Connection;
use crate::gateway::barrier::Barrier;
use crate::gateway::messages::outbox::{LIBRARIES, Question, Scope, Waiting};
use crate::gateway::requests::functions::CatalogRequest;
use crate::gateway::shared::Shared;
use crate::scheduler::Ending;
use crate::value::Error;

const UNREAD: Error = Error::new("TRYAGAIN The command was not executed: the libraries of functions could not be read");

impl Connection {
    #[cold]
    pub(super) fn catalog_request_ended(&mut self, reply: &Reply<'_>, ending: Ending, shared: &mut Shared) {
        let Barrier::Libraries(purpose) = self.client.barrier.take() else {
            return;
        };
        let answer = match ending {
            Ending::Executed => Answer::decode(reply.body).map(Ok),
            Ending::Refused(error) | Ending::TimedOut(error) => Some(Err(error)),
            Ending::InDoubt => None,
            Ending::Stopping => return self.end(),
        };
        match (*purpose, answer) {
            _ if self.is_ended() => {}
            (CatalogRequest::Read(reading), answer) => {
                let answer = answer.unwrap_or(Err(UNREAD));
                let taken = answer.and_then(|answer| shared.functions.end_reading(reading, answer));
                (self.client.fetched.libraries, self.client.libraries_failure) = (true, taken.err().map(Box::new));
            }
            (CatalogRequest::Change(_), None) => {
                shared.counters.in_doubt += 1;
                self.end();
            }
            (CatalogRequest::Change(_), Some(Err(error))) => self.pipeline.push_reply(&error.into()),
            (CatalogRequest::Change(_), Some(Ok(Answer::Refused(refusal)))) => {
                self.pipeline.push_reply(&refusal.0.into());
            }
            (CatalogRequest::Change(value), Some(Ok(_))) => {
                let waiting = Waiting::Entry(self.client.id, self.pipeline.reserve(0), Question::Libraries(value));
                shared
                    .messages
                    .outbox_mut()
                    .ask(Scope::Cluster, vec![LIBRARIES], waiting);
                self.client.awaits_idle = true;
                self.pending += 1;
            }
        }
    }
}
