//! `generation repair`: gives up what a node cannot read any more, so that it is sent it by the others.
//!
//! A frame of a journal holds records of any shard of its core, votes among them, so with a damaged file all replicas of that core are
//! given up. They come back under new ids. What was there is moved aside, not removed.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use generation_env::types::paths::RECORDS_FILE;
use generation_host::directory::DataDirectory;
use serde_json::json;

use super::{Exit, Failure, Globals, serve};

/// Options of `generation repair`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation repair --data-dir generation-data --discard generation-data/core-0/journal/segment-00000003\n\n\
    Use this only if the other nodes are healthy and form a quorum: data that only this core held is lost. Stop the \
    node first, and start it again afterwards. The core's replicas rejoin under new ids and resync from peers. If the \
    file belongs to core 0, the node also loses its cluster membership: add it again with `generation cluster join`.")]
pub struct Args {
    /// The node's data directory.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The corrupt file, as reported by `generation serve`.
    #[arg(long, value_name = "FILE")]
    discard: PathBuf,
}

/// Runs `generation repair`.
pub fn run(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    // Looked at first: a mistyped path must not make a directory.
    let core = core_of(&args.data_dir, &args.discard)?;
    let directory = DataDirectory::open(&args.data_dir)?;
    let now_s = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs());
    let aside = directory.path().join(format!("discarded-{core}-{now_s}"));
    let from = directory.path().join(&core);
    let failed = |error: io::Error| Failure::usage(format!("{}: {error}", from.display()));
    fs::rename(&from, &aside).map_err(failed)?;
    File::open(directory.path())
        .and_then(|directory| directory.sync_all())
        .map_err(failed)?;
    // Where it keeps who belongs to its cluster: without that it belongs to none.
    let must_join = aside.join(RECORDS_FILE).exists();
    serve::print(&if globals.json {
        let discarded = json!({ "discarded": from, "kept_in": aside, "must_join": must_join });
        format!("{discarded}\n")
    } else {
        let join = if must_join {
            ", then add it to the cluster again: run `generation cluster join` with its address, or restart \
             `generation dev` if that created the node"
        } else {
            ""
        };
        format!(
            "moved {} to {}, which can be deleted once the node has resynced; start the node now{join}\n",
            from.display(),
            aside.display()
        )
    })
}

/// The name of the core's directory in `data` that `file` lies in.
fn core_of(data: &Path, file: &Path) -> Result<String, Failure> {
    let real = |path: &Path| {
        let real = fs::canonicalize(path);
        real.map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
    };
    let data_path = real(data)?;
    let file_path = real(file)?;
    let inner = file_path.strip_prefix(&data_path).ok();
    let core = inner
        .and_then(|inner| inner.components().next())
        .and_then(|core| core.as_os_str().to_str());
    let is_core = |core: &&str| {
        core.strip_prefix("core-")
            .is_some_and(|number| number.parse::<u16>().is_ok())
    };
    match core.filter(is_core) {
        Some(core) => Ok(core.to_owned()),
        None => Err(Failure::usage(format!(
            "{} is not in a core directory (core-N) of {}; pass the file that `generation serve` reported",
            file.display(),
            data.display()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_core_is_moved_aside_and_nothing_else() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        for core in ["core-0", "core-1"] {
            fs::create_dir_all(data.join(core).join("journal")).unwrap();
            fs::write(data.join(core).join("journal/segment-00000000"), core).unwrap();
        }
        let args = |file: &str| Args {
            data_dir: data.to_owned(),
            discard: data.join(file),
        };
        let globals = Globals { json: true };
        for wrong in ["nothing", "core-7/journal/segment-00000000", "."] {
            assert_eq!(run(&args(wrong), &globals).unwrap_err().exit, Exit::Usage);
        }
        let held = DataDirectory::open(data).unwrap();
        let failure = run(&args("core-0/journal/segment-00000000"), &globals).unwrap_err();
        assert!(failure.message.contains("in use by"), "{}", failure.message);
        drop(held);
        run(&args("core-0/journal/segment-00000000"), &globals).unwrap();
        assert!(!data.join("core-0").exists() && data.join("core-1").exists());
        let kept = fs::read_dir(data).unwrap().map(|entry| entry.unwrap().path());
        let kept: Vec<_> = kept
            .filter(|path| path.to_str().unwrap().contains("discarded-core-0-"))
            .collect();
        assert_eq!(fs::read(kept[0].join("journal/segment-00000000")).unwrap(), b"core-0");
    }
}
