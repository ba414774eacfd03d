//! A wall clock that can be set for one process, by preloading libfaketime. The process's monotonic clock stays right.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

/// Debian's package `faketime` has the library here, below a directory for each architecture.
const LIBRARIES: &str = "/usr/lib";
const LIBRARY: &str = "faketime/libfaketimeMT.so.1";

/// See the module.
#[derive(Debug, Clone)]
pub struct Clock {
    library: PathBuf,
    /// The file from which the library reads the offset.
    file: PathBuf,
}

impl Clock {
    /// How long the library may go on using the previous offset.
    pub const LAG: Duration = Duration::from_secs(1);

    /// Returns the path of libfaketime, or says what to install.
    pub fn find_library() -> Result<PathBuf, String> {
        let directories = fs::read_dir(LIBRARIES).into_iter().flatten().flatten();
        let mut libraries = directories.map(|directory| directory.path().join(LIBRARY));
        let found = libraries.find(|library| library.exists());
        found.ok_or_else(|| format!("{LIBRARY} is not below {LIBRARIES}: install Debian's `faketime`"))
    }

    /// A clock that keeps its offset in `file`. Set it before a process uses it.
    pub const fn new(library: PathBuf, file: PathBuf) -> Self {
        Self { library, file }
    }

    /// Sets it so many milliseconds off.
    pub fn set(&self, off_ms: i64) -> io::Result<()> {
        // Moved into its place, so that nobody reads half of it.
        let new = self.file.with_extension("new");
        fs::write(&new, format!("{:+.3}\n", off_ms as f64 / 1e3))?;
        fs::rename(new, &self.file)
    }

    /// The variables that make a process use this clock.
    pub fn environment(&self) -> Vec<(&'static str, &OsStr)> {
        vec![
            ("LD_PRELOAD", self.library.as_os_str()),
            ("FAKETIME_TIMESTAMP_FILE", self.file.as_os_str()),
            ("FAKETIME_CACHE_DURATION", OsStr::new("1")),
            ("FAKETIME_DONT_FAKE_MONOTONIC", OsStr::new("1")),
        ]
    }
}
