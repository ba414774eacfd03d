//! The verbs of [`Access`](crate::Operation::Access). Their bodies are JSON unless stated, and have no meaning here.

/// What is asked. Every verb can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
#[non_exhaustive]
pub enum Verb {
    /// The client's identity and grants: no body.
    Whoami = 1,
    /// The policy that the receiving node enforces: no body.
    Enforced = 2,
    /// The newest policy, from the controller's leader if there is a controller: no body.
    Read = 3,
    /// Replaces the controller's policy, if it has the version that the body names.
    Write = 4,
    /// Checks a watch that a gateway serves for this client: u8 1 for a key or 0 for a prefix, then its bytes. The client is closed if
    /// it loses the permission later.
    AuthorizeWatch = 5,
}

impl Verb {
    /// All, by their codes.
    pub const ALL: &'static [Verb] = &[
        Self::Whoami,
        Self::Enforced,
        Self::Read,
        Self::Write,
        Self::AuthorizeWatch,
    ];

    /// The verb of a code; `None` for one of a later minor version.
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.iter().copied().find(|verb| verb.code() == code)
    }

    /// The code on the wire.
    pub const fn code(self) -> u8 {
        self as u8
    }
}
