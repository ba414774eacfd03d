//! Executes the steps of a batch.
//!
//! A step is *ready* when the previous step on its key has been answered. The steps that are ready together are sent in
//! [groups](super::group), and no request waits for another.
//!
//! # Invariants
//! - At most one step of each key is in flight, so no retry can reorder the steps of a key.
//! - The later steps of a key are skipped after a write that may yet be executed or retried.

use std::collections::{HashMap, VecDeque};
use std::sync::Mutex;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::StatusCode;
use tokio::time::Instant;

use super::Verb;
use super::group::{self, Group};
use super::step::{Answered, Step};
use crate::api::idempotency::{self, Keyed};
use crate::budget::Charge;
use crate::caller::Caller;
use crate::error::{ApiError, Outcome};
use crate::mutex::lock;
use crate::pipe::Answer;
use crate::state::{AppState, Routes};

/// The most requests of one batch that are in flight.
const CONCURRENCY: usize = 128;

/// A batch that is being executed.
pub(super) struct Run<'a> {
    state: &'a AppState,
    caller: &'a Caller,
    deadline: Instant,
    /// The bytes of the values read so far, and their share of the budget.
    values: Mutex<(usize, Vec<Charge>)>,
}

impl<'a> Run<'a> {
    pub(super) fn new(state: &'a AppState, caller: &'a Caller) -> Self {
        Self {
            state,
            caller,
            deadline: caller.deadline(),
            values: Mutex::default(),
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
    pub(super) async fn execute(&self, steps: &[Step]) -> Vec<Answered> {
        let mut progress = Progress::new(steps);
        let mut queued = VecDeque::new();
        let mut in_flight = FuturesUnordered::new();
        loop {
            queued.extend(group::form(steps, progress.ready.drain(..)));
            let room = queued.len().min(CONCURRENCY - in_flight.len());
            in_flight.extend(queued.drain(..room).map(|group| self.send(steps, group)));
            let Some(ended) = in_flight.by_ref().ready_chunks(CONCURRENCY).next().await else {
                return progress.into_answers();
            };
            for (group, answers) in ended {
                for (&place, answer) in group.places().iter().zip(answers) {
                    match answer {
                        Some(answer) => progress.answer(place, &steps[place], answer),
                        None => queued.push_back(Group::alone(place)),
                    }
                }
            }
        }
    }

    /// Returns the group with an answer for each of its steps. A step without one has to be sent alone.
    async fn send(&self, steps: &[Step], group: Group) -> (Group, Vec<Option<Answered>>) {
        let places = group.places();
        let answers = match self.call(steps, &group).await {
            Ok(answers) => {
                let keep = |(&place, answer): (&usize, Option<Answer>)| Some(self.keep(&steps[place], answer?));
                places.iter().zip(answers).map(keep).collect()
            }
            Err(error) => vec![Some(Err(error)); places.len()],
        };
        (group, answers)
    }

    async fn call(&self, steps: &[Step], group: &Group) -> Result<Vec<Option<Answer>>, ApiError> {
        let first = &steps[group.places()[0]];
        if first.returns_value() {
            self.hold(0)?;
        }
        let caller = self.caller;
        let options = first.options;
        let answer = if group.places().len() > 1 {
            return group.call(steps, caller, self.deadline).await;
        } else if first.verb == Verb::Get && options.session.is_some() {
            idempotency::read(caller, self.deadline, &first.key, options).await?
        } else {
            caller.call_until(self.deadline, first.operation(), options).await?
        };
        Ok(vec![Some(answer)])
    }

    /// Keeps an answer for the response, if there is room for its value.
    fn keep(&self, step: &Step, answer: Answer) -> Answered {
        if step.verb == Verb::Get {
            self.hold(answer.reply().body.len())?;
            if step.extended.is_none() {
                return Ok(answer.or_failure_miss());
            }
        } else if step.returns_value() && answer.clone().ok().is_ok() {
            // The write was executed, so its error must not say otherwise.
            self.hold(answer.reply().body.len())
                .map_err(|_| ApiError::previous_value_lost())?;
        }
        Ok(answer)
    }

    /// Counts a value that the response will hold.
    fn hold(&self, len: usize) -> Result<(), ApiError> {
        let limit = self.state.config().max_body_bytes;
        let mut values = lock(&self.values);
        values.0 += len;
        if values.0 > limit {
            let message = format!("the batch reads more than {limit} bytes (`http.max_body`); get this key separately");
            return Err(ApiError::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                "response_too_large",
                message,
            ));
        }
        values.1.push(self.state.budget(self.caller).try_charge(len)?);
        Ok(())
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
            let error = answer.clone().and_then(Answer::ok).err();
            is_logged && error.is_some_and(|error| error.state != Outcome::Rejected)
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
