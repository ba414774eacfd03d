//! openraft's conformance suites over the real executor and the real disk, and what snapshots ask of that disk beside.

use std::cell::RefCell;
use std::fs;
use std::future::Future;
use std::io::{ErrorKind, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::atomic::{AtomicU32, Ordering};

use generation_engine::ShardConfig;
use generation_engine::journal::identity::Identity;
use generation_env::Environment as _;
use generation_env::disk::Disk;
use generation_raft::journal::{Journal, JournalConfig, LogStore};
use generation_raft::machine::{MachineConfig, StateMachine};
use generation_raft::runtime::{Driver, Runtime, ambient, current, with_driver, within};
use generation_raft::types::Types;
use generation_runtime::backend::Backend;
use generation_runtime::env::{self, CoreEnv, CoreIo, CoreParts, MESH_CAPACITY, Shared, mesh};
use generation_runtime::net::port;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite as StoreSuite};
use openraft_rt::testing::Suite as RuntimeSuite;
use tempfile::TempDir;

use crate::backends::on_each_backend;

on_each_backend!(
    the_runtime_suite_passes,
    the_store_suite_passes_on_the_real_disk,
    a_removed_file_stays_whole_for_whoever_can_still_read_it,
);

thread_local! {
    /// The disk of the core that runs on this thread.
    static DISK: RefCell<Option<Disk>> = const { RefCell::new(None) };
}

/// Runs each future on an executor of its own, with a core's environment.
struct Executor {
    backend: Backend,
    directory: PathBuf,
}

impl Driver for Executor {
    fn drive(&self, future: Pin<&mut dyn Future<Output = ()>>) {
        let executor = env::Executor::new(self.backend, None).unwrap();
        executor.run(async {
            let mut port = port::open(([127, 0, 0, 1], 0).into(), 1, 1 << 20).unwrap();
            let parts = CoreParts {
                core: 0,
                socket: port.sockets.remove(0),
                mesh: mesh(1, MESH_CAPACITY).remove(0),
                shared: Shared::new(1).unwrap(),
                directory: self.directory.clone(),
            };
            let env = CoreEnv::new(parts, CoreIo::new(self.backend, false).unwrap()).unwrap();
            DISK.set(Some(env.disk()));
            env.drive(within(ambient(env.handle()), future)).await;
            DISK.take();
        });
    }
}

fn driver(backend: Backend) -> (TempDir, Rc<Executor>) {
    // Not in /tmp, which may be a file system that does not know O_DIRECT.
    let scratch = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let directory = scratch.path().to_owned();
    (scratch, Rc::new(Executor { backend, directory }))
}

fn the_runtime_suite_passes(backend: Backend) {
    let (_scratch, driver) = driver(backend);
    with_driver(driver, RuntimeSuite::<Runtime>::test_all);
}

/// Makes a store in a directory of its own for each test of the suite.
struct Stores {
    count: AtomicU32,
}

impl StoreBuilder<Types, LogStore, StateMachine> for Stores {
    async fn build(&self) -> Result<((), LogStore, StateMachine), StorageError<Types>> {
        let number = self.count.fetch_add(1, Ordering::Relaxed);
        let disk = DISK.with_borrow(Clone::clone).expect("it runs on a core");
        let disk = disk.below(&number.to_string()).await.unwrap();
        let config = JournalConfig {
            identity: Identity {
                cluster: 7,
                journal: 0,
                node: 1,
                core: 0,
                cores: 1,
                shards: 1,
            },
            segment_bytes: 1 << 20,
            segments: 4,
            kept_bytes: 4 << 10,
            replay_bytes: 4 << 10,
        };
        let journal = Journal::open(current(), disk.clone(), config).await.unwrap();
        let machine = MachineConfig {
            cluster: 7,
            shard: 0,
            epoch: 1,
            shard_config: ShardConfig::default(),
            sessions: generation_engine::session::SessionLimits::default(),
            next_replica_id: 4,
        };
        let machine = StateMachine::open(current(), disk, machine).await.unwrap();
        Ok(((), journal.shard(0, 1), machine))
    }
}

fn the_store_suite_passes_on_the_real_disk(backend: Backend) {
    // Unoptimised, the frames of the suite hold all of its cases' state machines.
    let thread = std::thread::Builder::new().stack_size(16 << 20);
    let suite = thread.spawn(move || {
        let (_scratch, driver) = driver(backend);
        let stores = Stores {
            count: AtomicU32::new(0),
        };
        with_driver(driver, || {
            use openraft_rt::AsyncRuntime as _;
            Runtime::run(StoreSuite::test_all(stores)).unwrap();
        });
    });
    suite.unwrap().join().unwrap();
}

/// Its space is given back in pieces, which must not show to anybody.
fn a_removed_file_stays_whole_for_whoever_can_still_read_it(backend: Backend) {
    let (scratch, driver) = driver(backend);
    let path = |name: &str| scratch.path().join(name);
    let bytes = vec![7; 3 << 20];
    let names = ["open", "linked", "alone"];
    for name in names {
        fs::write(path(name), &bytes).unwrap();
    }
    let mut open = fs::File::open(path("open")).unwrap();
    fs::hard_link(path("linked"), path("backup")).unwrap();
    // Nothing can be read through this, and it keeps what was not given back.
    let mut options = fs::File::options();
    let alone = options
        .read(true)
        .custom_flags(libc::O_PATH)
        .open(path("alone"))
        .unwrap();
    driver.drive(pin!(async {
        let disk = DISK.with_borrow(Clone::clone).unwrap();
        for name in names {
            disk.remove(name).await.unwrap();
        }
        assert_eq!(disk.list("").await.unwrap(), ["backup"]);
        assert_eq!(disk.remove("alone").await.unwrap_err().kind(), ErrorKind::NotFound);
    }));
    let mut read = Vec::new();
    open.read_to_end(&mut read).unwrap();
    assert!(read == bytes && fs::read(path("backup")).unwrap() == bytes);
    assert!(alone.metadata().unwrap().blocks() * 512 < 1 << 20);
}
