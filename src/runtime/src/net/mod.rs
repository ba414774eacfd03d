//! The UDP port of a node: one socket per core on one address, and the kernel program that steers datagrams among them. Also the
//! kernel's buffers of all its sockets.

pub(crate) mod buffers;
pub mod port;
pub(crate) mod probe;
pub mod steering;
