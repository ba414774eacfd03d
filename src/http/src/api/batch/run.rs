//! Executes the steps of a batch.
//!
//! A step is *ready* when the previous step on its key has been answered. The steps that are ready together are sent in
//! [groups](super::group), and no request waits for another.
//!
//! # Invariants
//! - At most one step of each key is in flight, so no retry can reorder the steps of a key.
//! - The later steps of a key are skipped after a write that may yet be executed or retried.

use std::collections::{HashMap, VecDeque};

use bytes::BytesMut;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use super::Verb;
use super::group::{self, Group};
use super::step::{Answered, Step};
use super::values::Values;
use crate::api::idempotency::{self, Keyed};
use crate::caller::Caller;
use crate::error::{ApiError, Outcome};
use crate::pipe::Answer;
use crate::state::Routes;

/// The most requests of one batch that are in flight.
const CONCURRENCY: usize = 128;

/// A batch that is being executed.
pub(super) struct Run<'a> {
    caller: &'a Caller,
    deadline: Instant,
}

impl<'a> Run<'a> {
    pub(super) fn new(caller: &'a Caller) -> Self {
        Self {
            caller,
            deadline: caller.deadline(),
        }
    }

    /// Claims the idempotency key and numbers the steps, unless they only read.
    pub(super) async fn claim(&self, mut keyed: Keyed, steps: &mut [Step], routes: &Routes) -> Result<(), ApiError> {
        if steps.iter().all(|step| step.verb == Verb::Get) {
            return Ok(());
        }
        for (place, step) in steps.iter().enumerate() {
            match step.verb {
                Verb::Get => keyed.add_read(place, step.operation(), step.options),
                _ => keyed.add(step.operation(), step.options),
            }
        }
        let caller = self.caller;
        keyed
            .claim(caller, self.deadline, routes, steps[0].options.database)
            .await?;
        for (place, step) in steps.iter_mut().enumerate() {
            if step.verb == Verb::Get {
                keyed.number_read(place, &mut step.options);
            } else {
                let shard = routes.founding_shard_of(caller, step.options.database, &step.key);
                keyed.number(shard, &mut step.options);
            }
        }
        Ok(())
    }

    /// The answers, in the order of the steps.
    pub(super) async fn execute(&self, steps: &[Step], values: &mut Values) -> Vec<Answered> {
        let mut progress = Progress::new(steps);
        let mut queued = VecDeque::new();
        let mut in_flight = FuturesUnordered::new();
        loop {
            queued.extend(group::form(steps, progress.ready.drain(..)));
            let room = queued.len().min(CONCURRENCY - in_flight.len());
            for group in queued.drain(..room) {
                let admitted = values.admit(&steps[group.places()[0]]);
                in_flight.push(async move {
                    let reply = match admitted {
                        Ok(()) => self.call(steps, &group).await,
                        Err(error) => Err(error),
                    };
                    (group, reply)
                });
            }
            let Some(ended) = in_flight.by_ref().ready_chunks(CONCURRENCY).next().await else {
                return progress.into_answers();
            };
            for (group, reply) in ended {
                group.divide(steps, reply.as_ref(), |place, answer| match answer {
                    Some(answer) => progress.answer(place, &steps[place], values.keep(&steps[place], answer)),
                    None => queued.push_back(Group::alone(place)),
                });
            }
        }
    }

    async fn call(&self, steps: &[Step], group: &Group) -> Result<Answer, ApiError> {
        let first = &steps[group.places()[0]];
        if first.verb == Verb::Get && first.options.session.is_some() {
            // The future is boxed, so that those of other requests stay small.
            return Box::pin(idempotency::read(self.caller, self.deadline, &first.key, first.options)).await;
        }
        let mut buffer = BytesMut::new();
        let (operation, options) = group.request(steps, &mut buffer);
        self.caller.call_until(self.deadline, operation, options).await
    }
}

/// The answers so far, and the steps that they have made ready. Steps are known by their places in the batch.
struct Progress {
    /// For each step, the next one on its key.
    successors: Vec<Option<usize>>,
    ready: Vec<usize>,
    answers: Vec<Option<Answered>>,
}

impl Progress {
    fn new(steps: &[Step]) -> Self {
        let mut successors = vec![None; steps.len()];
        let mut ready = Vec::with_capacity(steps.len());
        let mut latest = HashMap::with_capacity(steps.len());
        for (place, step) in steps.iter().enumerate() {
            match latest.insert(&step.key[..], place) {
                Some(previous) => successors[previous] = Some(place),
                None => ready.push(place),
            }
        }
        Self {
            successors,
            ready,
            answers: vec![None; steps.len()],
        }
    }

    /// Records a step's answer, and makes its successor ready unless that is to be skipped.
    fn answer(&mut self, place: usize, step: &Step, answer: Answered) {
        let is_unsettled = || {
            let is_logged = step.verb != Verb::Get || step.options.session.is_some();
            is_logged && answer.as_ref().is_err_and(|error| error.state != Outcome::Rejected)
        };
        self.ready.extend(self.successors[place].filter(|_| !is_unsettled()));
        self.answers[place] = Some(answer);
    }

    /// The answer of each step. Those that have not become ready were skipped.
    fn into_answers(self) -> Vec<Answered> {
        let skipped = || ApiError::unavailable("skipped", "an earlier write to this key did not complete");
        let answers = self.answers.into_iter();
        answers.map(|answer| answer.unwrap_or_else(|| Err(skipped()))).collect()
    }
}
