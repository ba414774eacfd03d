//! The [live snapshots](crate::snapshot#live-snapshots) of a cache's replica.
//!
//! A state has one image at a time, so readers take turns. An image is written no faster than it is read.

use std::rc::{Rc, Weak};

use generation_env::disk::File;
use openraft_rt::AsyncRuntime as _;

use super::{BUSY, Shared, image};
use crate::runtime::{Runtime, spawn, yield_now};
use crate::snapshot::{self, LiveSource, SnapshotFile};
use crate::types::SnapshotMeta;

#[derive(Debug)]
struct Source(Weak<Shared>);

/// Makes the entry of `meta` that of the state's snapshot, unless it has a later one, and returns that snapshot.
pub(super) fn advance(shared: &Rc<Shared>, meta: SnapshotMeta) -> SnapshotFile {
    let mut state = shared.state.borrow_mut();
    if let Some(current) = &state.snapshot {
        if current.meta.last_log_id >= meta.last_log_id {
            return current.clone();
        }
        current.replaced();
    }
    let snapshot = SnapshotFile {
        disk: shared.disk.clone(),
        path: "".into(),
        id: 0,
        meta,
        damage: Rc::default(),
        live: Some(Rc::new(Source(Rc::downgrade(shared)))),
    };
    state.snapshot.insert(snapshot).clone()
}

/// Takes a snapshot at the applied entry.
pub(super) fn take(shared: &Rc<Shared>) -> SnapshotFile {
    let meta = shared.state.borrow().meta();
    let snapshot = advance(shared, meta);
    let state = &mut *shared.state.borrow_mut();
    state.meter.reset(state.machine.shard().stats().used_bytes);
    state.notify_of_snapshot(&Ok(snapshot.index().unwrap_or(0)));
    snapshot
}

impl LiveSource for Source {
    fn len_bytes(&self) -> u64 {
        self.0.upgrade().map_or(0, |shared| {
            let state = shared.state.borrow();
            let held = state.machine.shard().stats();
            snapshot::image_bytes(state.machine.shard(), held.records, held.used_bytes)
        })
    }

    fn write_to(&self, id: u128, file: File) {
        if let Some(shared) = self.0.upgrade() {
            spawn(
                &Rc::clone(&shared.ambient),
                async move { write(&shared, id, file).await },
            );
        }
    }
}

async fn write(shared: &Rc<Shared>, id: u128, file: File) {
    while shared.state.borrow().building {
        Runtime::sleep(BUSY).await;
    }
    shared.state.borrow_mut().building = true;
    while !shared.has_ended() && !shared.state.borrow().is_emptied {
        let Some(image) = shared.begin() else {
            yield_now().await;
            continue;
        };
        // An error means that the reader has left.
        if image::fill(shared, &image, id, file).await.is_err() {
            shared.abandon(&image);
        }
        break;
    }
    let mut state = shared.state.borrow_mut();
    (state.building, state.written_bytes) = (false, 0);
}
