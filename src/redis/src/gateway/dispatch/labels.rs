//! What a client says of itself.

/// Places in a client's labels.
pub(super) const NAME: usize = 0;
pub(super) const LIBRARY: usize = 1;
pub(super) const LIBRARY_VERSION: usize = 2;

/// The options that a client has set with `CLIENT NO-EVICT`, `NO-TOUCH` and `CAPA`.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::gateway) struct Preferences {
    /// Where connections are closed for their memory, the others of its identity go first.
    pub(in crate::gateway) is_spared: bool,
    /// It has asked that its reads do not count for eviction.
    pub(super) is_untouching: bool,
    /// It could follow `REDIRECT`. It gets none, since every node serves writes.
    pub(super) takes_redirects: bool,
}

impl Preferences {
    /// The letters of its capabilities in `CLIENT LIST`.
    pub(in crate::gateway) const fn capabilities(self) -> &'static str {
        if self.takes_redirects { "r" } else { "" }
    }
}
