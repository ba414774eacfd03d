//! A node's disk: an ext4 with a journal, in a file of its own, so that its power can be cut and it can be full.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use generation_launch::WriteThrough;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::ioctl::{Setter, ioctl, opcode};

/// How long a file system may be in use by a process that has just died.
const BUSY: Duration = Duration::from_secs(10);
/// Between two attempts.
const STEP: Duration = Duration::from_millis(20);

/// `EXT4_IOC_SHUTDOWN`: from now on nothing reaches the disk (Linux, fs/ext4/ext4.h).
const SHUTDOWN: u32 = opcode::read::<u32>(b'X', 125);
/// `EXT4_GOING_FLAGS_NOLOGFLUSH`: not even what the file system's journal still holds in memory.
const NO_LOG_FLUSH: u32 = 2;

/// A mounted disk.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    at: PathBuf,
    len_bytes: u64,
    write_through: Mutex<Option<WriteThrough>>,
}

impl Disk {
    /// Makes one and mounts it at `at`. The image takes only the space that is written.
    pub fn new(image: PathBuf, at: PathBuf, len_bytes: u64) -> Result<Self, String> {
        let made = File::create(&image).and_then(|file| file.set_len(len_bytes));
        made.and_then(|()| fs::create_dir_all(&at))
            .map_err(|error| format!("{}: {error}", image.display()))?;
        run(
            "mkfs.ext4",
            &["-q", "-F", "-m", "0", "-E", "lazy_itable_init=1"],
            &image,
        )?;
        let disk = Self {
            image,
            at,
            len_bytes,
            write_through: Mutex::new(None),
        };
        disk.mount()?;
        fs::remove_dir(disk.at.join("lost+found")).map_err(|error| error.to_string())?;
        Ok(disk)
    }

    fn mount(&self) -> Result<(), String> {
        run("mount", &["-o", "loop", &self.image.to_string_lossy()], &self.at)
    }

    /// Gives it a write-through cache, also after each [`Disk::restore`]. A node then makes its writes durable without a flush.
    pub fn write_through(&self) -> io::Result<()> {
        self.replace_write_through(Some(WriteThrough::new(&self.at)?));
        Ok(())
    }

    /// Returns whether the cache was write-through.
    fn replace_write_through(&self, new: Option<WriteThrough>) -> bool {
        let mut setting = self
            .write_through
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner);
        std::mem::replace(&mut *setting, new).is_some()
    }

    /// Cuts its power: what was not flushed is lost, and every access fails until [`Disk::restore`].
    pub fn cut(&self) -> io::Result<()> {
        let root = File::open(&self.at)?;
        // SAFETY: the code is that of a command which reads a `u32` through its pointer, as `Setter` hands it over.
        unsafe { ioctl(&root, Setter::<SHUTDOWN, u32>::new(NO_LOG_FLUSH)) }?;
        Ok(())
    }

    /// Mounts it again, as after a start. Nobody may use it; whoever has just died may take a moment to let it go.
    pub fn restore(&self) -> Result<(), String> {
        let began = Instant::now();
        // The next mount may get another loop device.
        let was_write_through = self.replace_write_through(None);
        while let Err(error) = run("umount", &[], &self.at) {
            if began.elapsed() > BUSY {
                return Err(error);
            }
            thread::sleep(STEP);
        }
        self.mount()?;
        if was_write_through {
            self.write_through().map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Takes all the room there is left.
    pub fn fill(&self) -> io::Result<()> {
        let file = File::create(self.filler())?;
        let mut len = 0;
        let mut step = self.len_bytes;
        while step >= 4096 {
            match fallocate(&file, FallocateFlags::empty(), len, step) {
                Ok(()) => len += step,
                Err(error) if io::Error::from(error).kind() == ErrorKind::StorageFull => step /= 2,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Gives it back.
    pub fn empty(&self) -> io::Result<()> {
        fs::remove_file(self.filler())
    }

    fn filler(&self) -> PathBuf {
        self.at.join("filler")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.replace_write_through(None);
        // Lazily, so that it goes even while somebody is in there.
        let _ = Command::new("umount").arg("-l").arg(&self.at).output();
    }
}

/// Runs a command on a path.
fn run(command: &str, arguments: &[&str], path: &Path) -> Result<(), String> {
    let output = Command::new(command).args(arguments).arg(path).output();
    let output = output.map_err(|error| format!("{command}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("{command}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}
