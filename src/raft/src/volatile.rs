//! Files in memory, which take the place of the disk for the shards of a cache.
//!
//! They hold only markers. A snapshot leaves through a [`pipe`], whose reader [releases](OpenFile::release_before) what it has read, so
//! that a shard is not held twice.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::rc::Rc;
use std::task::{Poll, Waker};

use async_trait::async_trait;
use generation_env::disk::{Directory, File, Open, OpenFile, ReadBytes, Reading};

/// The bytes by which the writer of a [`pipe`] may be ahead of its reader.
const PIPE_BYTES: u64 = 1 << 20;

/// The part of a file that has not been released.
#[derive(Debug, Default)]
struct Content {
    /// Each write with its offset, in order.
    writes: VecDeque<(u64, Vec<u8>)>,
    len_bytes: u64,
}

impl Content {
    fn append(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if offset != self.len_bytes {
            return Err(io::Error::other("a file in memory can only be appended to"));
        }
        self.writes.push_back((offset, bytes.to_vec()));
        self.len_bytes += bytes.len() as u64;
        Ok(())
    }

    fn read(&self, offset: u64, len: usize) -> io::Result<ReadBytes> {
        if offset < self.writes.front().map_or(self.len_bytes, |(start, _)| *start) {
            return Err(io::Error::other("this part of the file has been released"));
        }
        let first = self
            .writes
            .partition_point(|(start, bytes)| start + bytes.len() as u64 <= offset);
        let mut read = Vec::with_capacity(len.min(self.len_bytes.saturating_sub(offset) as usize));
        for (start, bytes) in self.writes.range(first..) {
            let rest = &bytes[offset.saturating_sub(*start) as usize..];
            read.extend_from_slice(&rest[..rest.len().min(len - read.len())]);
            if read.len() == len {
                break;
            }
        }
        Ok(ReadBytes::new(read))
    }

    fn release_before(&mut self, offset: u64) {
        let is_read = |(start, bytes): &(u64, Vec<u8>)| start + bytes.len() as u64 <= offset;
        while self.writes.front().is_some_and(is_read) {
            self.writes.pop_front();
        }
    }
}

/// A directory tree in memory.
#[derive(Debug, Default)]
pub(crate) struct VolatileDirectory {
    files: RefCell<BTreeMap<String, VolatileFile>>,
    directories: RefCell<BTreeSet<String>>,
}

#[async_trait(?Send)]
impl Directory for VolatileDirectory {
    async fn list(&self, directory: &str) -> io::Result<Vec<String>> {
        let files = self.files.borrow();
        let directories = self.directories.borrow();
        let name = |path: &String| {
            let below = path.strip_prefix(directory)?.strip_prefix('/')?;
            below.split('/').next().map(str::to_owned)
        };
        let names: BTreeSet<String> = files.keys().chain(&*directories).filter_map(name).collect();
        Ok(names.into_iter().collect())
    }

    async fn create_directory(&self, directory: &str) -> io::Result<()> {
        self.directories.borrow_mut().insert(directory.to_owned());
        Ok(())
    }

    async fn open(&self, path: &str, how: Open) -> io::Result<File> {
        let mut files = self.files.borrow_mut();
        match (files.contains_key(path), how) {
            (true, Open::CreateNew) => Err(ErrorKind::AlreadyExists.into()),
            (false, Open::Read | Open::Write) => Err(ErrorKind::NotFound.into()),
            _ => Ok(File::new(files.entry(path.to_owned()).or_default().clone())),
        }
    }

    async fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = self.files.borrow_mut();
        let file = files.remove(from).ok_or(ErrorKind::NotFound)?;
        files.insert(to.to_owned(), file);
        Ok(())
    }

    async fn remove(&self, path: &str) -> io::Result<()> {
        let removed = self.files.borrow_mut().remove(path);
        removed.map(drop).ok_or_else(|| ErrorKind::NotFound.into())
    }

    async fn sync_directory(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn available_bytes(&self) -> io::Result<u64> {
        Ok(u64::MAX)
    }

    fn is_volatile(&self) -> bool {
        true
    }
}

#[derive(Debug, Clone, Default)]
struct VolatileFile(Rc<RefCell<Content>>);

#[async_trait(?Send)]
impl OpenFile for VolatileFile {
    async fn len(&self) -> io::Result<u64> {
        Ok(self.0.borrow().len_bytes)
    }

    async fn allocate(&self, _: u64) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn read_at(&self, offset: u64, len: usize) -> Reading<'_> {
        Box::pin(async move { self.0.borrow().read(offset, len) })
    }

    async fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.borrow_mut().append(offset, bytes)
    }

    async fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}

/// The two ends of a file that is read while it is written. A read waits for its bytes, and a write for the reader to release earlier
/// ones. Once either end is dropped, writes fail and the file ends.
pub(crate) fn pipe() -> (File, File) {
    let pipe = Rc::<RefCell<Pipe>>::default();
    (File::new(PipeEnd(Rc::clone(&pipe))), File::new(PipeEnd(pipe)))
}

#[derive(Debug, Default)]
struct Pipe {
    content: Content,
    /// The offset before which the reader has released everything, or up to which it waits.
    consumed: u64,
    is_closed: bool,
    /// The end that waits for the other.
    waiting: Option<Waker>,
}

impl Pipe {
    fn wake(&mut self) {
        if let Some(waker) = self.waiting.take() {
            waker.wake();
        }
    }
}

#[derive(Debug)]
struct PipeEnd(Rc<RefCell<Pipe>>);

impl PipeEnd {
    /// Waits until `is_ready` holds, or the other end is dropped.
    async fn wait(&self, is_ready: impl Fn(&Pipe) -> bool) {
        poll_fn(|context| {
            let mut pipe = self.0.borrow_mut();
            if pipe.is_closed || is_ready(&pipe) {
                return Poll::Ready(());
            }
            pipe.waiting = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn consume(&self, offset: u64) {
        let mut pipe = self.0.borrow_mut();
        pipe.consumed = pipe.consumed.max(offset);
        pipe.wake();
    }
}

impl Drop for PipeEnd {
    fn drop(&mut self) {
        let mut pipe = self.0.borrow_mut();
        pipe.is_closed = true;
        pipe.wake();
    }
}

#[async_trait(?Send)]
impl OpenFile for PipeEnd {
    async fn len(&self) -> io::Result<u64> {
        Ok(self.0.borrow().content.len_bytes)
    }

    async fn allocate(&self, _: u64) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn read_at(&self, offset: u64, len: usize) -> Reading<'_> {
        Box::pin(async move {
            let end = offset + len as u64;
            self.consume(end);
            self.wait(|pipe| pipe.content.len_bytes >= end).await;
            self.0.borrow().content.read(offset, len)
        })
    }

    fn release_before(&self, offset: u64) {
        self.0.borrow_mut().content.release_before(offset);
        self.consume(offset);
    }

    async fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.wait(|pipe| offset < pipe.consumed + PIPE_BYTES).await;
        let mut pipe = self.0.borrow_mut();
        if pipe.is_closed {
            return Err(ErrorKind::BrokenPipe.into());
        }
        pipe.wake();
        pipe.content.append(offset, bytes)
    }

    async fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use generation_env::disk::Disk;

    use super::*;

    fn at_once<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        step.now_or_never().expect("it does not wait")
    }

    #[test]
    fn a_file_is_read_across_its_writes() {
        let disk = Disk::new(VolatileDirectory::default());
        let file = at_once(disk.open("a/b.new", Open::CreateNew)).unwrap();
        at_once(file.write_at(0, b"abc")).unwrap();
        at_once(file.write_at(3, b"defg")).unwrap();
        at_once(disk.rename("a/b.new", "a/b")).unwrap();
        at_once(disk.create_directory("a/c/d")).unwrap();
        assert_eq!(at_once(disk.list("a")).unwrap(), ["b", "c"]);
        let file = at_once(disk.open("a/b", Open::Read)).unwrap();
        assert_eq!(&*at_once(file.read_at(1, 4)).unwrap(), b"bcde");
        assert_eq!(&*at_once(file.read_at(4, 9)).unwrap(), b"efg");
    }

    #[test]
    fn the_writer_of_a_pipe_waits_for_its_reader() {
        let (writer, reader) = pipe();
        let full = vec![7; PIPE_BYTES as usize];
        at_once(writer.write_at(0, &full)).unwrap();
        assert!(writer.write_at(PIPE_BYTES, b"x").now_or_never().is_none());
        assert!(reader.read_at(PIPE_BYTES, 1).now_or_never().is_none());
        at_once(writer.write_at(PIPE_BYTES, b"x")).unwrap();
        assert_eq!(&*at_once(reader.read_at(PIPE_BYTES, 1)).unwrap(), b"x");
        reader.release_before(PIPE_BYTES);
        assert!(at_once(reader.read_at(2, 1)).is_err());
        drop(reader);
        assert!(at_once(writer.write_at(PIPE_BYTES + 1, b"y")).is_err());
    }
}
