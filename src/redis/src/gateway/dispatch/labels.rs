//! What a client says of itself, and what it wants a node to say.

/// Places in a client's labels.
pub(super) const NAME: usize = 0;
pub(super) const LIBRARY: usize = 1;
pub(super) const LIBRARY_VERSION: usize = 2;

/// What a node calls itself to a client. Some libraries check it, and only the user name can tell their connections apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Master,
    Replica,
    Sentinel,
}
