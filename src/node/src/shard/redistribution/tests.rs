//! Redistribution that is cut off after each of its changes to the disk.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::pending;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use generation_engine::batch::BatchWriter;
use generation_engine::session::SessionLimits;
use generation_engine::{Command, Condition, ShardConfig};
use generation_env::disk::{Directory, File, OpenFile, ReadBytes, Reading};
use generation_env::types::config::Timing;
use generation_raft::journal::JournalConfig;
use generation_raft::machine::MachineConfig;
use generation_raft::replica::{Beginning, Replica, ReplicaConfig};
use generation_raft::runtime::Runtime;
use generation_raft::testing::Bench;
use generation_raft::transport::{CallError, Carrier, Transport};
use generation_raft::types::Place;
use openraft_rt::AsyncRuntime as _;

use super::*;

const SHARDS: u16 = 3;

#[derive(Clone, Default)]
struct Stored {
    written: Vec<u8>,
    synced: Vec<u8>,
}

type Content = Rc<RefCell<Stored>>;
type Names = BTreeMap<String, Content>;

/// What an end of the process takes with it, if it was not synced.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Loss {
    Nothing,
    Bytes,
    Everything,
}

/// A directory tree whose process dies after so many changes. Directories are empty files.
#[derive(Clone, Default)]
struct Tree {
    files: Rc<RefCell<Names>>,
    synced: Rc<RefCell<Names>>,
    changes_left: Rc<Cell<Option<u32>>>,
}

impl Tree {
    /// A copy, as the next process finds it.
    fn restarted(&self, loss: Loss, changes_left: Option<u32>) -> Self {
        let names = if loss == Loss::Everything {
            &self.synced
        } else {
            &self.files
        };
        let copy = |(path, content): (&String, &Content)| {
            let mut stored = content.borrow().clone();
            if loss != Loss::Nothing {
                stored.written.clone_from(&stored.synced);
            }
            stored.synced.clone_from(&stored.written);
            (path.clone(), Rc::new(RefCell::new(stored)))
        };
        let files: Names = names.borrow().iter().map(copy).collect();
        Self {
            synced: Rc::new(RefCell::new(files.clone())),
            files: Rc::new(RefCell::new(files)),
            changes_left: Rc::new(Cell::new(changes_left)),
        }
    }

    fn handle(&self) -> Disk {
        Disk::new(self.clone())
    }

    async fn change(&self) {
        match self.changes_left.get() {
            Some(0) => pending().await,
            left => self.changes_left.set(left.map(|left| left - 1)),
        }
    }
}

#[async_trait(?Send)]
impl Directory for Tree {
    async fn list(&self, directory: &str) -> io::Result<Vec<String>> {
        let prefix = if directory.is_empty() {
            String::new()
        } else {
            format!("{directory}/")
        };
        let files = self.files.borrow();
        let names = files
            .keys()
            .filter_map(|path| path.strip_prefix(&prefix)?.split('/').next());
        Ok(names.collect::<BTreeSet<_>>().into_iter().map(str::to_owned).collect())
    }

    async fn create_directory(&self, directory: &str) -> io::Result<()> {
        if !self.files.borrow().contains_key(directory) {
            self.change().await;
            for names in [&self.files, &self.synced] {
                names.borrow_mut().insert(directory.to_owned(), Rc::default());
            }
        }
        Ok(())
    }

    async fn open(&self, path: &str, how: Open) -> io::Result<File> {
        if how == Open::CreateNew {
            self.change().await;
            if self.files.borrow_mut().insert(path.to_owned(), Rc::default()).is_some() {
                return Err(ErrorKind::AlreadyExists.into());
            }
        }
        let content = self.files.borrow().get(path).cloned();
        Ok(File::new(TreeFile(self.clone(), content.ok_or(ErrorKind::NotFound)?)))
    }

    async fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change().await;
        let mut files = self.files.borrow_mut();
        let is_moved = |path: &&String| *path == from || path.starts_with(&format!("{from}/"));
        for path in files.keys().filter(is_moved).cloned().collect::<Vec<_>>() {
            let content = files.remove(&path).unwrap();
            files.insert(path.replacen(from, to, 1), content);
        }
        Ok(())
    }

    async fn remove(&self, path: &str) -> io::Result<()> {
        self.change().await;
        Ok(self
            .files
            .borrow_mut()
            .remove(path)
            .map(drop)
            .ok_or(ErrorKind::NotFound)?)
    }

    async fn sync_directory(&self, directory: &str) -> io::Result<()> {
        self.change().await;
        let directory = directory.trim_end_matches('/');
        let is_inside = |path: &str| path.rsplit_once('/').unwrap_or(("", path)).0 == directory;
        let files = self.files.borrow();
        let mut synced = self.synced.borrow_mut();
        let is_gone = |path: &&String| is_inside(path) && !files.contains_key(*path);
        for gone in synced.keys().filter(is_gone).cloned().collect::<Vec<_>>() {
            synced.retain(|path, _| *path != gone && !path.starts_with(&format!("{gone}/")));
        }
        for (path, content) in files.iter().filter(|(path, _)| is_inside(path)) {
            synced.insert(path.clone(), Rc::clone(content));
        }
        Ok(())
    }

    fn available_bytes(&self) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}

struct TreeFile(Tree, Content);

#[async_trait(?Send)]
impl OpenFile for TreeFile {
    async fn len(&self) -> io::Result<u64> {
        Ok(self.1.borrow().written.len() as u64)
    }

    async fn allocate(&self, len: u64) -> io::Result<()> {
        let zeros = vec![0; len as usize - self.1.borrow().written.len()];
        self.1.borrow_mut().written.extend_from_slice(&zeros);
        Ok(())
    }

    fn read_at(&self, offset: u64, len: usize) -> Reading<'_> {
        Box::pin(async move {
            let content = &self.1.borrow().written;
            let rest = content.get(offset as usize..).unwrap_or_default();
            Ok(ReadBytes::new(rest[..len.min(rest.len())].to_vec()))
        })
    }

    async fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.change().await;
        let content = &mut self.1.borrow_mut().written;
        let end = offset as usize + bytes.len();
        if content.len() < end {
            content.resize(end, 0);
        }
        content[offset as usize..end].copy_from_slice(bytes);
        Ok(())
    }

    async fn sync_data(&self) -> io::Result<()> {
        self.0.change().await;
        let stored = &mut *self.1.borrow_mut();
        stored.synced.clone_from(&stored.written);
        Ok(())
    }
}

#[derive(Clone)]
struct Nobody;

#[async_trait(?Send)]
impl Carrier for Nobody {
    async fn call(self: Rc<Self>, node: u64, _: u16, _: u8, _: Bytes, _: Instant) -> Result<Bytes, CallError> {
        Err(CallError::Unreachable(node))
    }

    fn notify(self: Rc<Self>, _: u64, _: u16, _: u8, _: Bytes) {}

    fn is_alive(&self, _: u64) -> bool {
        false
    }
}

fn config(core: CoreId, cores: CoreId) -> ShardsConfig {
    ShardsConfig {
        journal: JournalConfig {
            identity: Identity {
                cluster: 1,
                journal: 0,
                node: 1,
                core,
                cores,
                shards: SHARDS,
            },
            segment_bytes: 128 << 10,
            segments: 8,
            kept_bytes: 0,
            replay_bytes: 0,
        },
        durability: Durability::Sync,
        snapshot_bytes: 1 << 20,
        progress: generation_env::types::progress::StartProgress::default(),
    }
}

/// Starts each shard's replica as a node does, has `work` done with it, and returns its term and its state.
fn serve(
    tree: &Tree,
    (cores, beginning): (CoreId, Beginning),
    work: &impl AsyncFn(u16, &Replica),
) -> BTreeMap<u16, (u64, u128)> {
    let bench = Bench::new();
    let mut states = BTreeMap::new();
    bench.run(async {
        let mut opened = Vec::new();
        let mut held = Vec::new();
        for core in 0..cores {
            let disk = tree.handle().below(&directory(core)).await.unwrap();
            let shards = Shards::open(bench.ambient(), disk, Transport::over(Nobody), config(core, cores))
                .await
                .unwrap();
            held.push(shards.held().await.unwrap());
            opened.push(shards);
        }
        let assignment = Assignment::of(SHARDS, &held).unwrap();
        for (core, shards) in (0..).zip(opened) {
            shards.tidy(|shard| assignment.core(shard) == core).await.unwrap();
            let own: BTreeSet<u16> = (0..SHARDS).filter(|shard| assignment.core(*shard) == core).collect();
            // Only a node that returns to its old number of cores keeps what a crash has left.
            assert!(cores == 2 || own.iter().all(|shard| home(*shard, cores) == core));
            for &shard in &own {
                let config = ReplicaConfig {
                    id: 1,
                    machine: MachineConfig {
                        cluster: 1,
                        shard: shard.into(),
                        epoch: 1,
                        shard_config: ShardConfig {
                            budget_bytes: 1 << 20,
                            ..ShardConfig::default()
                        },
                        sessions: SessionLimits::default(),
                        next_replica_id: 2,
                    },
                    members: [(1, Place { node: 1 })].into(),
                    beginning,
                    timing: Timing::default(),
                };
                let replica = shards.start(config).await.unwrap();
                while replica.alone().is_none() {
                    Runtime::sleep(Duration::from_millis(10)).await;
                }
                work(shard, &replica).await;
                states.insert(shard, (replica.term(), replica.status().state_hash));
            }
            let held = shards.held().await.unwrap();
            assert_eq!((held.replicas, held.copies), (own, BTreeSet::new()));
            shards.stop().await;
        }
    });
    states
}

/// Whether the redistribution ran to its end.
fn run(tree: &Tree, cores: CoreId) -> bool {
    let bench = Bench::new();
    bench.run(async {
        let ambient = bench.ambient();
        let config = config(0, cores);
        let disk = tree.handle();
        let transport = Transport::over(Nobody);
        let running = Box::pin(redistribute(&ambient, &disk, &transport, &config));
        let ended = Runtime::timeout(Duration::from_secs(2), running).await;
        ended.map(Result::unwrap).is_ok()
    })
}

#[test]
fn after_a_crash_or_power_loss_at_any_step_every_replica_is_whole_with_any_number_of_cores() {
    let made = Tree::default();
    let before = serve(&made, (2, Beginning::Form), &async |shard, replica| {
        for key in 0..4_u8 {
            let put = Command::Put {
                key: &[key],
                value: &[shard as u8; 3_000],
                expires_at_ms: 0,
                condition: Condition::None,
            };
            let mut batch = BatchWriter::new();
            batch.push(&put.into()).unwrap();
            replica.propose(batch.finish(1_000).into(), drop);
            Runtime::sleep(Duration::from_millis(10)).await;
            if key == 1 && shard > 0 {
                replica.take_snapshot().await.unwrap();
            }
        }
        assert_eq!(replica.machine().with(|machine| machine.shard().stats().records), 4);
    });
    for name in ["core-1/joined/00005.1", "core-1/quarantine/00001.superseded"] {
        made.files.borrow_mut().insert(name.to_owned(), Rc::default());
    }
    for cores in [1, 3] {
        for changes in 0.. {
            let crashed = made.restarted(Loss::Nothing, Some(changes));
            let has_ended = run(&crashed, cores);
            let losses = [Loss::Nothing, Loss::Bytes, Loss::Everything];
            for (then, loss) in (1..=3).flat_map(|then| losses.map(|loss| (then, loss))) {
                let tree = crashed.restarted(loss, None);
                assert!(run(&tree, then));
                let case = format!("2 to {cores} cores, {loss:?} lost after {changes} changes, then {then} cores");
                let after = serve(
                    &tree.restarted(Loss::Everything, None),
                    (then, Beginning::Resume),
                    &async |_, _| (),
                );
                for (shard, (term, hash)) in &before {
                    assert!(
                        after[shard].0 > *term && after[shard].1 == *hash,
                        "shard {shard}: {case}"
                    );
                }
                let files = tree.files.borrow();
                assert!(
                    files.contains_key(&format!("core-{}/joined/00005.1", 5 % then)),
                    "{case}"
                );
                assert!(
                    files.contains_key(&format!("core-{}/quarantine/00001.superseded", 1 % then)),
                    "{case}"
                );
                assert!(!files.contains_key(&directory(then)), "{case}");
            }
            if has_ended {
                assert!(changes > 15, "only {changes} steps");
                break;
            }
        }
    }
}
