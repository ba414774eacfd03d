//! The setting that lets a database's reads rely on the leader's lease.

/// Whether a leader may answer a database's reads on its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LeaseUse {
    /// It may in a cache, whose guarantee rests on clocks anyway.
    #[default]
    Default,
    /// It may.
    On,
    /// It may not.
    Off,
}

impl LeaseUse {
    /// All, by their codes.
    pub const ALL: [Self; 3] = [Self::Default, Self::On, Self::Off];

    /// The name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::On => "on",
            Self::Off => "off",
        }
    }

    /// Whether leases are used where `default` says so for a database without the setting.
    pub const fn is_on(self, default: bool) -> bool {
        match self {
            Self::Default => default,
            Self::On => true,
            Self::Off => false,
        }
    }
}
