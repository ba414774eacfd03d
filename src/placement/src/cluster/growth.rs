//! Whether, when and where to [split](super::splits) a shard.

pub mod advice;
mod planning;
pub mod quota_groups;
pub mod quotas;
#[cfg(test)]
mod tests;
mod wanted;

pub use planning::{
    AUTO_SETTING, Proposal, REQUEST_SETTING, Request, auto_at_bootstrap, begin, cuts_to_prepare, propose, request,
    set_auto,
};
pub use wanted::Wanted;
