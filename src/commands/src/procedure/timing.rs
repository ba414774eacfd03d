//! How long a procedure may take. Its leader stops it by these rules, and those who wait for it allow for them.

use std::time::Duration;

use super::program::parcel_bytes;

/// How many times its running time a procedure may take with its waits for the log and for other work.
pub const WAIT_FACTOR: u32 = 3;

/// The time that each byte of a request may take on its way to another node, which allows for 2 Mbit/s.
pub const TRANSFER_TIME_PER_BYTE: Duration = Duration::from_micros(4);

/// The running time that a program gets beyond its limit for the parcel that it completes, which allows for 20 MB/s.
pub fn time_for_parcel(program: &[u8]) -> Duration {
    Duration::from_nanos(50 * parcel_bytes(program) as u64)
}
