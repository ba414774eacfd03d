//! The least time that a replicated operation can take on this network and disk: a round trip, and a sync.

use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use rand::Rng as _;

use crate::target::CONNECT_TIMEOUT;

/// Measurements of which the median is taken.
const SAMPLES: u32 = 201;
/// A write is rounded up to whole blocks of this size.
const BLOCK_BYTES: u32 = 4_096;
/// Largest write. The file holds one for each sample.
pub const MAX_WRITE_BYTES: u32 = 1 << 20;

fn median(sample: impl FnMut(u32) -> io::Result<Duration>) -> io::Result<Duration> {
    let mut times = (0..SAMPLES).map(sample).collect::<io::Result<Vec<_>>>()?;
    times.sort_unstable();
    Ok(times[times.len() / 2])
}

/// Measures the median time until the peer's kernel accepts or refuses a TCP connection, so no program has to answer
/// there.
///
/// It polls without sleeping, so that the time to wake this thread is not part of the result.
///
/// # Errors
/// If the peer is unreachable or silent.
pub fn round_trip(peer: SocketAddr) -> io::Result<Duration> {
    let mut poll = Poll::new()?;
    let mut events = Events::with_capacity(1);
    median(|_| {
        let start = Instant::now();
        let mut stream = TcpStream::connect(peer)?;
        poll.registry().register(&mut stream, Token(0), Interest::WRITABLE)?;
        events.clear();
        while events.is_empty() {
            if start.elapsed() > CONNECT_TIMEOUT {
                return Err(io::ErrorKind::TimedOut.into());
            }
            poll.poll(&mut events, Some(Duration::ZERO))?;
        }
        let elapsed = start.elapsed();
        match stream.take_error()? {
            Some(error) if error.kind() != io::ErrorKind::ConnectionRefused => Err(error),
            _ => Ok(elapsed),
        }
    })
}

/// Measures the median time to write `len_bytes` to a temporary file in `directory`, and to sync them.
///
/// It overwrites blocks that are on the disk already. That is the cheapest sync, because the file system has no
/// metadata to commit.
///
/// # Errors
/// If the file cannot be created or written.
pub fn sync(directory: &Path, len_bytes: u32) -> io::Result<Duration> {
    let file = tempfile::tempfile_in(directory)?;
    let mut blocks = vec![0; len_bytes.next_multiple_of(BLOCK_BYTES) as usize];
    rand::rng().fill_bytes(&mut blocks);
    let write = |index: u32| file.write_all_at(&blocks, u64::from(index) * blocks.len() as u64);
    (0..SAMPLES).try_for_each(write)?;
    file.sync_all()?;
    median(|index| {
        let start = Instant::now();
        write(index)?;
        file.sync_data()?;
        Ok(start.elapsed())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_connection_is_a_round_trip() {
        // The port of a connected socket is taken, but nobody listens there.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert!(round_trip(client.local_addr().unwrap()).unwrap() > Duration::ZERO);
    }

    #[test]
    fn a_sync_needs_a_directory_and_leaves_nothing_in_it() {
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        assert!(sync(directory.path(), 100).unwrap() > Duration::ZERO);
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
        assert!(sync(&directory.path().join("missing"), 100).is_err());
    }
}
