//! The tasks and threads of a client: how they are started, how they end, and which work must not depend on its caller.

pub(super) mod deferred;
pub(super) mod eager;
pub(super) mod lifetime;
pub(super) mod runtime_thread;
pub(super) mod tasks;
