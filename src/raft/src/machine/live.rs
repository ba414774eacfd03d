//! The [live snapshots](crate::snapshot#live-snapshots) of a cache's replica.
//!
//! A state has one image at a time, so readers take turns. An image is written no faster than it is read.

use std::rc::{Rc, Weak};

use generation_env::disk::File;
use openraft_rt::AsyncRuntime as _;

use super::{BUSY, Shared, image, precopy};
use crate::runtime::{Runtime, spawn, yield_now};
use crate::snapshot::precopy::Precopy;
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

/// Takes a snapshot at the applied entry, unless a pre-copy needs the log behind the present one.
pub(super) fn take(shared: &Rc<Shared>) -> SnapshotFile {
    if let Some(current) = shared.current().filter(|_| shared.holds_log_for_precopy()) {
        return current;
    }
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

    fn may_precopy(&self) -> bool {
        self.0.upgrade().is_some_and(|shared| shared.disk.is_volatile())
    }

    fn is_stopping(&self) -> bool {
        self.0.upgrade().is_some_and(|shared| shared.is_stopping())
    }

    fn write_to(&self, id: u128, file: File, precopy: Option<Weak<Precopy>>) {
        if let Some(shared) = self.0.upgrade() {
            let ambient = Rc::clone(&shared.ambient);
            spawn(&ambient, async move { write(&shared, id, file, precopy).await });
        }
    }
}

async fn write(shared: &Rc<Shared>, id: u128, file: File, precopy: Option<Weak<Precopy>>) {
    while shared.state.borrow().building || shared.precopy().is_some() {
        Runtime::sleep(BUSY).await;
    }
    shared.state.borrow_mut().building = true;
    match precopy.as_ref().map(Weak::upgrade) {
        None => write_image(shared, id, file).await,
        Some(Some(precopy)) => {
            let on_cut = |meta| drop(advance(shared, meta));
            Box::pin(precopy::write(shared, (id, file), &precopy, &on_cut)).await;
        }
        // The reader has left.
        Some(None) => {}
    }
    let mut state = shared.state.borrow_mut();
    (state.building, state.written_bytes) = (false, 0);
}

/// Writes the state as it is now. The reader then needs the log of the whole transfer.
async fn write_image(shared: &Rc<Shared>, id: u128, file: File) {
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
}
