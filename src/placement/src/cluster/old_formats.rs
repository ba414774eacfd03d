//! How the stored records of formats 1 to 10 differ from those of format 11.
//!
//! A node reads such records at its first start, and until the controller has raised their format. Only the configuration's record needs
//! its format in order to be read. The other records end early or have a flag where an old one lacks a field: see
//! [`records`](super::records) and [`splits`](super::splits).

use generation_proto::format;

/// The optional fields that a [configuration](super::records::Config) of some format has. In an older format, their bytes are
/// [additions of a later release](super::records::Later).
#[derive(Debug, Clone, Copy)]
pub(super) struct ConfigFields {
    pub(super) has_keyspace_events: bool,
    pub(super) has_default_leases: bool,
    pub(super) has_cache: bool,
}

impl ConfigFields {
    pub(super) const fn of(format: u8) -> Self {
        Self {
            has_keyspace_events: format >= format::QUEUES,
            has_default_leases: format >= format::LEASES,
            has_cache: format >= format::CACHES,
        }
    }
}
