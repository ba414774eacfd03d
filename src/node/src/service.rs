//! Requests of any protocol.

pub(crate) mod announcer;
pub(crate) mod channels;
pub(crate) mod dispatch;
pub(crate) mod execute;
pub(crate) mod replies;
pub(crate) mod watches;
