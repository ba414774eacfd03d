//! The bound on the values that the response to a batch holds.

use http::StatusCode;

use super::Verb;
use super::step::{Answered, Step};
use crate::budget::{Budget, Charge, SMALL_BYTES};
use crate::error::ApiError;

/// The values that a batch has read so far. They count against the client's budget until this is dropped.
pub(super) struct Values {
    budget: Budget,
    limit_bytes: usize,
    len_bytes: usize,
    charges: Vec<Charge>,
}

impl Values {
    pub(super) const fn new(budget: Budget, limit_bytes: usize) -> Self {
        Self {
            budget,
            limit_bytes,
            len_bytes: 0,
            charges: Vec::new(),
        }
    }

    /// Refuses a step that would return a value after the limit has been passed.
    pub(super) fn admit(&mut self, step: &Step) -> Result<(), ApiError> {
        if step.returns_value() { self.hold(0) } else { Ok(()) }
    }

    /// Keeps an answer for the response, if there is room for its value.
    pub(super) fn keep(&mut self, step: &Step, answer: Answered) -> Answered {
        let done = answer?;
        if step.verb == Verb::Get {
            self.hold(done.body.len())?;
        } else if step.returns_value() {
            // The write was executed, so its error must not say otherwise.
            self.hold(done.body.len())
                .map_err(|_| ApiError::previous_value_lost())?;
        }
        Ok(done)
    }

    fn hold(&mut self, len: usize) -> Result<(), ApiError> {
        self.len_bytes += len;
        if self.len_bytes > self.limit_bytes {
            let limit = self.limit_bytes;
            let message = format!("the batch reads more than {limit} bytes (`http.max_body`); get this key separately");
            return Err(ApiError::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                "response_too_large",
                message,
            ));
        }
        if len >= SMALL_BYTES {
            self.charges.push(self.budget.try_charge(len)?);
        }
        Ok(())
    }
}
