//! A node's disk, simulated: [`Disk`] and [`File`] on virtual time.
//!
//! Operations take a time drawn from the node's [`DiskWeather`], so those under way complete in any order. What each leaves
//! behind is [`storage`]'s matter; when the node crashes, unsynced bytes and names are kept, lost or torn as the seed says.

use std::cell::RefCell;
use std::io::{Error, ErrorKind, Result};
use std::rc::Rc;
use std::time::Duration;

use async_trait::async_trait;
use generation_env::disk::{BLOCK_BYTES, Directory, File, Open, OpenFile, ReadBytes, Reading};

use crate::dice::Dice;
use crate::sleep::until;
use crate::storage::{DiskWeather, Inode, Storage};
use crate::world::World;

/// A copy of a disk: what a node that starts would find.
#[derive(Debug, Clone, Default)]
pub struct DiskImage(pub(crate) Storage);

impl DiskImage {
    /// The paths of all files, in order.
    pub fn paths(&self) -> Vec<String> {
        self.0.paths().map(str::to_owned).collect()
    }

    /// The bytes of a file.
    pub fn read(&self, path: &str) -> Option<Vec<u8>> {
        let content = self.0.content(path)?;
        Some(content.read(0, content.len() as usize))
    }

    /// What would be left if the power went now, by these dice.
    #[must_use]
    pub fn crashed(&self, weather: &DiskWeather, dice: &mut Dice) -> Self {
        let mut storage = self.0.clone();
        storage.crash(weather, dice);
        Self(storage)
    }

    /// Flips a bit of a file.
    pub fn flip(&mut self, path: &str, offset: u64, bit: u8) {
        self.0.flip(path, offset, bit);
    }

    /// Gives a file the bytes it has on another image: a write that never reached the disk, or one that was lost. Nothing where either has no
    /// such file.
    pub fn bring_back(&mut self, path: &str, older: &Self) {
        if let Some(content) = older.0.content(path) {
            self.0.overwrite(path, content);
        }
    }
}

/// One core's directory on the disk of its node.
#[derive(Clone)]
pub struct SimDisk {
    world: Rc<RefCell<World>>,
    node: usize,
    /// With `/` at its end.
    root: String,
    generation: u64,
}

impl std::fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SimDisk")
            .field("node", &self.node)
            .field("root", &self.root)
            .finish_non_exhaustive()
    }
}

/// Which of a disk's speeds an operation has.
#[derive(Debug, Clone, Copy)]
enum Speed {
    Read,
    Write,
    Sync,
    /// A write of so many bytes, which makes its file so many longer.
    Append(u64, u64),
}

impl SimDisk {
    pub(crate) fn new(world: &Rc<RefCell<World>>, node: usize, directory: &str) -> Self {
        let storage = &mut world.borrow_mut().nodes[node].storage;
        storage.create_directory(directory);
        Self {
            world: Rc::clone(world),
            node,
            root: format!("{directory}/"),
            generation: storage.generation,
        }
    }

    /// The path within the node's disk.
    fn path(&self, path: &str) -> Result<String> {
        if path
            .split('/')
            .any(|part| part.is_empty() || part == "." || part == "..")
        {
            let message = format!("`{path}` is not a path below the core's directory");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(format!("{}{path}", self.root))
    }

    fn directory(&self, directory: &str) -> Result<String> {
        if directory.is_empty() {
            return Ok(self.root.trim_end_matches('/').to_owned());
        }
        self.path(directory)
    }

    /// Lets the time of an operation pass.
    async fn takes(&self, speed: Speed) -> Result<()> {
        let at = {
            let mut world = self.world.borrow_mut();
            let world = &mut *world;
            let weather = &world.nodes[self.node].disk;
            let (kind, shortest, appended) = match speed {
                Speed::Read => (0, weather.read, 0),
                Speed::Write => (1, weather.write, 0),
                Speed::Append(_, bytes) => (1, weather.write, bytes),
                Speed::Sync => (2, weather.sync, 0),
            };
            let sync_gap_micros = 1_000_000_u64.checked_div(weather.syncs_per_second);
            let transfer_micros = (appended * 1_000_000).checked_div(weather.append_bytes_per_second);
            let transfer = Duration::from_micros(transfer_micros.unwrap_or(0));
            let mut latency = weather.latency(shortest, &mut world.dice) + transfer;
            if let Speed::Append(bytes, _) = speed
                && let Some(micros) = (bytes * 1_000_000).checked_div(weather.write_bytes_per_second)
            {
                let free_at = &mut world.nodes[self.node].disk_free_at;
                let start = free_at.map_or(world.now, |at| at.max(world.now));
                latency += *free_at.insert(start + Duration::from_micros(micros)) - world.now;
            }
            if let Speed::Sync = speed
                && let Some(micros) = sync_gap_micros
            {
                let free_at = &mut world.nodes[self.node].disk_free_at;
                let start = free_at.map_or(world.now, |at| at.max(world.now));
                *free_at = Some(start + Duration::from_micros(micros));
                latency += start - world.now;
            }
            world.note(&[self.node as u64, kind, latency.as_nanos() as u64]);
            world.now + latency.max(Duration::from_nanos(1))
        };
        until(&self.world, self.node, at).await;
        while self.world.borrow().nodes[self.node].disk.is_hung {
            let later = self.world.borrow().now + Duration::from_millis(50);
            until(&self.world, self.node, later).await;
        }
        self.check()
    }

    fn check(&self) -> Result<()> {
        if self.world.borrow().nodes[self.node].storage.generation == self.generation {
            return Ok(());
        }
        Err(Error::other("the node of this handle has crashed"))
    }

    fn with<T>(&self, act: impl FnOnce(&mut Storage, &DiskWeather, &mut Dice) -> T) -> T {
        let mut world = self.world.borrow_mut();
        let world = &mut *world;
        let node = &mut world.nodes[self.node];
        act(&mut node.storage, &node.disk, &mut world.dice)
    }
}

#[async_trait(?Send)]
impl Directory for SimDisk {
    async fn list(&self, directory: &str) -> Result<Vec<String>> {
        let directory = self.directory(directory)?;
        self.takes(Speed::Read).await?;
        Ok(self.with(|storage, _, _| storage.list(&directory)))
    }

    async fn create_directory(&self, directory: &str) -> Result<()> {
        let directory = self.directory(directory)?;
        self.takes(Speed::Sync).await?;
        self.with(|storage, _, _| storage.create_directory(&directory));
        Ok(())
    }

    async fn open(&self, path: &str, how: Open) -> Result<File> {
        let path = self.path(path)?;
        self.takes(Speed::Read).await?;
        let inode = self.with(|storage, _, _| match how {
            Open::Read | Open::Write => storage.open(&path),
            Open::CreateNew => storage.create(&path),
        })?;
        let disk = self.clone();
        Ok(File::new(SimFile {
            disk,
            inode,
            writable: how != Open::Read,
        }))
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        let from = self.path(from)?;
        let to = self.path(to)?;
        self.takes(Speed::Read).await?;
        self.with(|storage, _, _| storage.rename(&from, &to))
    }

    async fn remove(&self, path: &str) -> Result<()> {
        let path = self.path(path)?;
        self.takes(Speed::Read).await?;
        self.with(|storage, _, _| storage.remove(&path))
    }

    async fn sync_directory(&self, directory: &str) -> Result<()> {
        let directory = self.directory(directory)?;
        let mark = self.with(|storage, _, _| storage.mark());
        self.takes(Speed::Sync).await?;
        self.with(|storage, _, _| storage.sync_directory(&directory, mark));
        Ok(())
    }

    fn available_bytes(&self) -> Result<u64> {
        self.check()?;
        Ok(self.with(|storage, weather, _| storage.available(weather)))
    }
}

/// An open file of a simulated disk.
#[derive(Debug)]
pub struct SimFile {
    disk: SimDisk,
    inode: Inode,
    writable: bool,
}

impl SimFile {
    fn check_writable(&self) -> Result<()> {
        if self.writable {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::PermissionDenied,
            "the file was opened for reading",
        ))
    }
}

/// A write under way. Dropped before its end, it ends by itself.
struct Flying<'a> {
    file: &'a SimFile,
    id: Option<u64>,
}

impl Drop for Flying<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id
            && self.file.disk.check().is_ok()
        {
            self.file
                .disk
                .with(|storage, _, _| storage.abandon_write(self.file.inode, id));
        }
    }
}

#[async_trait(?Send)]
impl OpenFile for SimFile {
    async fn len(&self) -> Result<u64> {
        self.disk.takes(Speed::Read).await?;
        Ok(self.disk.with(|storage, _, _| storage.len(self.inode)))
    }

    async fn allocate(&self, len: u64) -> Result<()> {
        self.check_writable()?;
        self.disk.takes(Speed::Write).await?;
        self.disk
            .with(|storage, weather, _| storage.allocate(weather, self.inode, len))
    }

    /// Zeroing longer files would take much of a simulation's time, and show nothing more.
    fn is_first_write_dearer(&self) -> bool {
        self.disk.with(|storage, _, _| storage.len(self.inode)) <= 512 << 10
    }

    fn read_at(&self, offset: u64, len: usize) -> Reading<'_> {
        Box::pin(async move {
            self.disk.takes(Speed::Read).await?;
            Ok(ReadBytes::new(
                self.disk.with(|storage, _, _| storage.read(self.inode, offset, len)),
            ))
        })
    }

    async fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.check_writable()?;
        self.disk.check()?;
        if !offset.is_multiple_of(BLOCK_BYTES as u64) || !bytes.len().is_multiple_of(BLOCK_BYTES) {
            let message = format!(
                "a write of {} bytes at {offset} is not made of whole blocks",
                bytes.len()
            );
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        let id = self
            .disk
            .with(|storage, _, _| storage.begin_write(self.inode, offset, bytes));
        let mut flying = Flying {
            file: self,
            id: Some(id),
        };
        let len = self.disk.with(|storage, _, _| storage.len(self.inode));
        let appended = (offset + bytes.len() as u64).saturating_sub(len);
        self.disk.takes(Speed::Append(bytes.len() as u64, appended)).await?;
        flying.id = None;
        self.disk
            .with(|storage, weather, dice| storage.finish_write(weather, dice, self.inode, id))
    }

    async fn sync_data(&self) -> Result<()> {
        let mark = self.disk.with(|storage, _, _| storage.mark());
        self.disk.takes(Speed::Sync).await?;
        self.disk
            .with(|storage, weather, dice| storage.finish_sync(weather, dice, self.inode, mark))
    }

    async fn finish(&self) -> Result<()> {
        self.disk.takes(Speed::Read).await
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        if self.disk.check().is_ok() {
            self.disk.with(|storage, _, _| storage.close(self.inode));
        }
    }
}
