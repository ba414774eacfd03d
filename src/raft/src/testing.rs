//! For unit tests: a disk in memory, and the executor on virtual time.

pub mod replicas;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use async_trait::async_trait;

use super::runtime::Ambient as _;
pub use super::runtime::testing::Bench;
use generation_env::disk::{BLOCK_BYTES, Directory, Disk, File, Open, OpenFile, ReadBytes, Reading};

/// What is on the disk, and how it fails.
#[derive(Default)]
struct Files {
    by_path: BTreeMap<String, Rc<RefCell<Vec<u8>>>>,
    syncs: u64,
    read_bytes: u64,
    longest_read: usize,
    allocation_micros: u64,
    /// With a value, first writes are dearer, and a write of zeros takes so long.
    zeroing_micros: Option<u64>,
    zeroed_bytes: u64,
    fails: bool,
    fails_at: Option<&'static str>,
}

/// A disk that keeps everything at once.
#[derive(Clone, Default)]
pub struct MemoryDisk(Rc<RefCell<Files>>, Option<Bench>);

impl MemoryDisk {
    /// Whose operations take time.
    pub fn on(bench: &Bench) -> Self {
        Self(Rc::default(), Some(bench.clone()))
    }

    /// This disk as a node takes it.
    pub fn handle(&self) -> Disk {
        Disk::new(self.clone())
    }

    /// How often anything was synced.
    pub fn syncs(&self) -> u64 {
        self.0.borrow().syncs
    }

    /// The bytes that were read since the last call, and the longest of those reads.
    pub fn take_reads(&self) -> (u64, usize) {
        let files = &mut *self.0.borrow_mut();
        (
            std::mem::take(&mut files.read_bytes),
            std::mem::take(&mut files.longest_read),
        )
    }

    /// Has every allocation take so long from now on.
    pub fn allocate_in(&self, micros: u64) {
        self.0.borrow_mut().allocation_micros = micros;
    }

    /// Has zeros be written ahead in files that are opened from now on, each write of them in so long.
    pub fn zero_in(&self, micros: u64) {
        self.0.borrow_mut().zeroing_micros = Some(micros);
    }

    /// The bytes of all writes that held only zeros.
    pub fn zeroed_bytes(&self) -> u64 {
        self.0.borrow().zeroed_bytes
    }

    /// Makes every write and sync fail from now on.
    pub fn fail(&self) {
        self.0.borrow_mut().fails = true;
    }

    /// Lets no file be made from now on whose path contains `part`; `None`: lets all.
    pub fn fail_at(&self, part: Option<&'static str>) {
        self.0.borrow_mut().fails_at = part;
    }

    /// The bytes of a file, to be changed behind the program's back.
    pub fn file(&self, path: &str) -> Rc<RefCell<Vec<u8>>> {
        Rc::clone(&self.0.borrow().by_path[path])
    }

    /// Removes a file behind the program's back.
    pub fn lose(&self, path: &str) {
        self.0.borrow_mut().by_path.remove(path);
    }

    pub fn paths(&self) -> Vec<String> {
        self.0.borrow().by_path.keys().cloned().collect()
    }

    async fn takes(&self, micros: u64) {
        if let Some(bench) = &self.1 {
            bench.sleep_until(bench.now() + Duration::from_micros(micros)).await;
        }
    }

    fn check(&self) -> io::Result<()> {
        if self.0.borrow().fails {
            return Err(io::Error::other("injected"));
        }
        Ok(())
    }
}

#[async_trait(?Send)]
impl Directory for MemoryDisk {
    async fn list(&self, directory: &str) -> io::Result<Vec<String>> {
        let files = self.0.borrow();
        let inside = files
            .by_path
            .keys()
            .filter_map(|path| path.strip_prefix(directory)?.strip_prefix('/'));
        Ok(inside.map(str::to_owned).collect())
    }

    async fn create_directory(&self, _: &str) -> io::Result<()> {
        self.check()
    }

    async fn open(&self, path: &str, how: Open) -> io::Result<File> {
        let mut files = self.0.borrow_mut();
        if how == Open::CreateNew && files.fails_at.is_some_and(|part| path.contains(part)) {
            return Err(io::Error::other("injected"));
        }
        let there = files.by_path.get(path).cloned();
        let content = match (there, how) {
            (Some(_), Open::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(content), _) => content,
            (None, Open::CreateNew) => Rc::default(),
            (None, _) => return Err(io::ErrorKind::NotFound.into()),
        };
        files.by_path.insert(path.to_owned(), Rc::clone(&content));
        drop(files);
        Ok(File::new(MemoryFile {
            disk: self.clone(),
            content,
            written: RefCell::default(),
        }))
    }

    async fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check()?;
        let mut files = self.0.borrow_mut();
        let content = files.by_path.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.by_path.insert(to.to_owned(), content);
        Ok(())
    }

    async fn remove(&self, path: &str) -> io::Result<()> {
        self.check()?;
        let mut files = self.0.borrow_mut();
        files
            .by_path
            .remove(path)
            .map(drop)
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    async fn sync_directory(&self, _: &str) -> io::Result<()> {
        self.check()
    }

    fn available_bytes(&self) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}

pub struct MemoryFile {
    disk: MemoryDisk,
    content: Rc<RefCell<Vec<u8>>>,
    /// Where writes are under way.
    written: RefCell<Vec<Range<u64>>>,
}

#[async_trait(?Send)]
impl OpenFile for MemoryFile {
    async fn len(&self) -> io::Result<u64> {
        Ok(self.content.borrow().len() as u64)
    }

    async fn allocate(&self, len: u64) -> io::Result<()> {
        let micros = self.disk.0.borrow().allocation_micros;
        self.disk.takes(micros).await;
        self.disk.check()?;
        self.content.borrow_mut().resize(len as usize, 0);
        Ok(())
    }

    fn is_first_write_dearer(&self) -> bool {
        self.disk.0.borrow().zeroing_micros.is_some()
    }

    fn read_at(&self, offset: u64, len: usize) -> Reading<'_> {
        Box::pin(async move {
            self.disk.takes(50).await;
            let content = self.content.borrow();
            let start = content.len().min(offset as usize);
            let end = content.len().min(start.saturating_add(len));
            let files = &mut *self.disk.0.borrow_mut();
            files.read_bytes += (end - start) as u64;
            files.longest_read = files.longest_read.max(end - start);
            Ok(ReadBytes::new(content[start..end].to_vec()))
        })
    }

    async fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        assert!(offset.is_multiple_of(BLOCK_BYTES as u64) && bytes.len().is_multiple_of(BLOCK_BYTES));
        let place = offset..offset + bytes.len() as u64;
        let is_apart = |other: &Range<u64>| other.end <= place.start || place.end <= other.start;
        assert!(
            self.written.borrow().iter().all(is_apart),
            "either of two writes at once may win"
        );
        self.written.borrow_mut().push(place.clone());
        let zeroing_micros = self.disk.0.borrow().zeroing_micros;
        let zeroing_micros = zeroing_micros.filter(|_| bytes.iter().all(|byte| *byte == 0));
        self.disk.0.borrow_mut().zeroed_bytes += zeroing_micros.map_or(0, |_| bytes.len() as u64);
        self.disk.takes(zeroing_micros.unwrap_or(20)).await;
        self.written.borrow_mut().retain(|other| *other != place);
        self.disk.check()?;
        let mut content = self.content.borrow_mut();
        let end = offset as usize + bytes.len();
        if content.len() < end {
            content.resize(end, 0);
        }
        content[offset as usize..end].copy_from_slice(bytes);
        Ok(())
    }

    async fn sync_data(&self) -> io::Result<()> {
        self.disk.takes(150).await;
        self.disk.check()?;
        self.disk.0.borrow_mut().syncs += 1;
        Ok(())
    }
}
