//! Whether, when and where to [split](super::splits) a shard.

pub mod advice;
mod planning;
pub mod quotas;
#[cfg(test)]
mod tests;

pub use planning::{AUTO_SETTING, Proposal, REQUEST_SETTING, Request, Wanted, propose, request, set_auto};
