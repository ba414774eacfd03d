//! The system calls that read and limit a socket's buffers.

use std::os::fd::{AsRawFd as _, BorrowedFd};

use libc::c_int;
use socket2::SockRef;

/// The place of `tcpi_min_rtt` in `struct tcp_info`, in words of four bytes (Linux, `uapi/linux/tcp.h`).
const MIN_RTT_WORD: usize = 37;

/// The memory of one socket, with the kernel's overhead.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(clippy::struct_field_names, reason = "the unit is part of a name")]
pub(super) struct Usage {
    /// What has arrived and has not been read.
    pub(super) input_bytes: u64,
    /// What is unsent or unacknowledged.
    pub(super) output_bytes: u64,
    /// The size of the receive buffer, which `input_bytes` can reach.
    pub(super) capacity_bytes: u64,
}

impl Usage {
    /// All is 0 if the system does not say.
    pub(super) fn of(socket: BorrowedFd<'_>) -> Self {
        let words: [u32; 8] = option(socket, libc::SOL_SOCKET, libc::SO_MEMINFO).unwrap_or_default();
        let word = |place: c_int| u64::from(words[place.unsigned_abs() as usize]);
        Self {
            input_bytes: word(libc::SK_MEMINFO_RMEM_ALLOC) + word(libc::SK_MEMINFO_BACKLOG),
            // TCP uses the first, and UDP the second.
            output_bytes: word(libc::SK_MEMINFO_WMEM_QUEUED).max(word(libc::SK_MEMINFO_WMEM_ALLOC)),
            capacity_bytes: word(libc::SK_MEMINFO_RCVBUF),
        }
    }

    pub(super) const fn held_bytes(self) -> u64 {
        self.input_bytes + self.output_bytes
    }
}

/// The shortest round trip of a connection, in microseconds. `None`: it is not a TCP socket.
pub(super) fn round_trip_us(socket: BorrowedFd<'_>) -> Option<u64> {
    let words: [u32; MIN_RTT_WORD + 1] = option(socket, libc::IPPROTO_TCP, libc::TCP_INFO)?;
    let measured = Some(words[MIN_RTT_WORD]).filter(|us| *us != u32::MAX);
    Some(measured.unwrap_or(0).into())
}

/// Sets the size of the receive buffer, within `net.core.rmem_max`. The kernel does not tune it from then on.
pub(super) fn set_capacity(socket: BorrowedFd<'_>, bytes: u64) {
    // The kernel doubles the number. After a failure the next measurement finds the old size.
    let _ = SockRef::from(&socket).set_recv_buffer_size((bytes / 2).min(1 << 29) as usize);
}

/// Aborts a TCP connection, and frees both of its queues at once. Its owner's next operation fails.
pub(super) fn reset(socket: BorrowedFd<'_>) {
    if let Err(error) = rustix::net::connect_unspec(socket) {
        tracing::debug!(%error, "cannot reset a TCP connection");
    }
}

/// The first words of an option's value.
fn option<const WORDS: usize>(socket: BorrowedFd<'_>, level: c_int, name: c_int) -> Option<[u32; WORDS]> {
    let mut words = [0_u32; WORDS];
    let mut len = size_of_val(&words) as libc::socklen_t;
    // SAFETY: the kernel writes at most `len` bytes, which is the size of `words`, and any bits are a valid `u32`.
    let result = unsafe { libc::getsockopt(socket.as_raw_fd(), level, name, words.as_mut_ptr().cast(), &raw mut len) };
    (result == 0).then_some(words)
}
