//! The parts of making requests that need more than the [scheduler](crate::scheduler) knows: the settings of databases, the libraries
//! of functions, the order of a connection's reads, and the keys that a blocked client waits for.

pub(super) mod frames;
pub(super) mod functions;
pub(super) mod overtakers;

/// What a blocked client waits for.
#[derive(Debug)]
pub struct Wait {
    /// Names this wait on its core.
    pub waiter: u64,
    /// The database of its keys.
    pub database: u8,
    /// None: it waits no more.
    pub keys: Vec<WaitedKey>,
}

/// One key of a [`Wait`].
#[derive(Debug)]
pub struct WaitedKey {
    /// The key's slot.
    pub slot: u16,
    /// The key.
    pub key: Vec<u8>,
    /// For [`generation_commands::procedure::Awaited::decode`].
    pub condition: Vec<u8>,
}
