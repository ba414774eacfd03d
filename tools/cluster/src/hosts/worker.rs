//! The remote end of a session: a copy of this program that serves requests from its standard input, in the current directory.
//!
//! It ends, and its nodes with it, when that input ends or falls silent. The shell that started it then removes the directory.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::wire::{self, GREETING, HEARTBEAT, IdleTimer, Message, Reply};
use crate::machine::Machine;
use crate::threads::sleep;

/// Name of the server's binary in a worker's directory.
pub(super) const SERVER: &str = "generation";
/// Start of the name of a worker's directory.
pub(super) const DIRECTORY_PREFIX: &str = "generation-load.";

/// Serves until the input ends, has been silent for `timeout`, or `stop` is set.
pub(crate) fn serve(timeout: Duration, stop: &Arc<AtomicBool>) -> io::Result<()> {
    let directory = std::env::current_dir()?;
    // A file system without locks only loses the removal of abandoned directories.
    let _claim = claim(&directory);
    let machine = Arc::new(Machine::new(directory.clone(), directory.join(SERVER)));
    let idle = IdleTimer::start();
    io::stdout().write_all(GREETING.as_bytes())?;
    thread::spawn(|| {
        while wire::beat(&mut io::stdout()) {
            thread::sleep(HEARTBEAT);
        }
    });
    let input = idle.watch(io::stdin());
    let served = Arc::clone(&machine);
    let ended = Arc::clone(stop);
    thread::spawn(move || {
        dispatch(input, &served);
        ended.store(true, Ordering::Relaxed);
    });
    while sleep(HEARTBEAT, stop) && idle.elapsed() < timeout {}
    machine.clear();
    Ok(())
}

fn dispatch(input: impl Read, machine: &Arc<Machine>) {
    let mut input = BufReader::new(input);
    while let Ok((id, message)) = wire::receive(&mut input) {
        match message {
            Message::Put { path, len_bytes } => {
                let mut bytes = (&mut input).take(len_bytes);
                let stored =
                    store(&path, &mut bytes).map_err(|error| format!("cannot write {}: {error}", path.display()));
                // After a failure, the rest of the file must not be read as messages.
                let _ = io::copy(&mut bytes, &mut io::sink());
                reply(id, &stored.map(Into::into));
            }
            Message::Request(request) => {
                let machine = Arc::clone(machine);
                thread::spawn(move || {
                    let served = catch_unwind(AssertUnwindSafe(|| machine.serve(request)));
                    let served = served.unwrap_or_else(|_| Err("the worker panicked".into()));
                    reply(id, &served.map_err(|error| error.to_string()));
                });
            }
        }
    }
}

fn reply(id: u64, reply: &Reply) {
    // The reader notices the end of the connection.
    let _ = wire::encode(id, reply).and_then(|line| io::stdout().write_all(&line));
}

fn store(path: &Path, bytes: &mut impl Read) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let mode = if path == Path::new(SERVER) { 0o700 } else { 0o600 };
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(path)?;
    io::copy(bytes, &mut file).map(drop)
}

/// Locks a file in the directory, and removes this user's directories beside it whose file is not locked, as after a power loss.
fn claim(directory: &Path) -> io::Result<File> {
    // Locks may not reach other hosts that mount the same directory.
    let name = format!("{}.lock", rustix::system::uname().nodename().to_string_lossy());
    let new = directory.join("lock.new");
    let file = File::create(&new)?;
    file.lock()?;
    let user = file.metadata()?.uid();
    let others = fs::read_dir(directory.join(".."))?;
    fs::rename(new, directory.join(&name))?;
    for other in others.flatten() {
        if other.file_name().to_string_lossy().starts_with(DIRECTORY_PREFIX)
            && other
                .metadata()
                .is_ok_and(|found| found.is_dir() && found.uid() == user)
            && File::open(other.path().join(&name)).is_ok_and(|lock| lock.try_lock().is_ok())
        {
            let _ = fs::remove_dir_all(other.path());
        }
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_abandoned_directories_of_workers_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let paths = [
            "generation-load.running",
            "generation-load.copying",
            "other",
            "generation-load.abandoned",
            "generation-load.new",
        ]
        .map(|name| root.path().join(name));
        for path in &paths {
            fs::create_dir(path).unwrap();
        }
        let _running = claim(&paths[0]).unwrap();
        for path in &paths[2..] {
            claim(path).unwrap().unlock().unwrap();
        }
        assert_eq!(paths.map(|path| path.exists()), [true, true, true, false, true]);
    }
}
