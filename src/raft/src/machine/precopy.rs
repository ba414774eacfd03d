//! Writes the [pre-copy](crate::snapshot::precopy) of a cache's shard for one reader.
//!
//! # Invariants
//! - The cut is at the applied entry, after a rewind. So the reader ends with a committed state, whatever it was sent before.
//! - The replica's live snapshot stays at the cut until openraft knows that the reader has it. No later entry is purged meanwhile.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use generation_engine::Progress;
use generation_engine::snapshot_file::ChunkKind;
use generation_engine::snapshot_file::payload::{encode_entry, encode_state};
use generation_env::disk::File;
use openraft_rt::AsyncRuntime as _;

use super::image::{self, CHUNK_BYTES, Image, Output, SLICE_RECORDS};
use super::memory::Reservation;
use super::{Shared, StateMachine};
use crate::runtime::{Runtime, yield_now};
use crate::snapshot::Pace;
use crate::snapshot::precopy::{Precopy, Sample, Step};
use crate::types::SnapshotMeta;

/// The pause after a round that found nothing to send. A paused script may hold the only unsent entry.
const IDLE_PAUSE: Duration = Duration::from_millis(1);

impl StateMachine {
    /// Whether a pre-copy is being sent that has not been cut, and so needs none of the log.
    pub(crate) fn is_precopying(&self) -> bool {
        self.0.precopy().is_some_and(|precopy| precopy.cut_index().is_none())
    }

    /// How long writers are to wait for the pre-copy that is being sent, if one is.
    pub(crate) fn precopy_debt(&self) -> Duration {
        self.0.precopy().map_or(Duration::ZERO, |precopy| {
            let status = self.with(|machine| machine.shard().precopy_status());
            precopy.debt(status, self.0.log_bytes())
        })
    }
}

impl Shared {
    pub(super) fn precopy(&self) -> Option<Rc<Precopy>> {
        self.precopy.borrow().upgrade()
    }

    pub(super) fn holds_log_for_precopy(&self) -> bool {
        let precopy = self.precopy();
        precopy.is_some_and(|precopy| precopy.holds_log(self.log_bytes(), self.hurries()))
    }

    fn log_bytes(&self) -> u64 {
        self.elided.bytes_up_to(u64::MAX)
    }
}

/// Writes a pre-copy with this id to the file, which is left incomplete if that fails. `on_cut` is told what the cut is of.
pub(super) async fn write(
    shared: &Rc<Shared>,
    (id, file): (u128, File),
    precopy: &Rc<Precopy>,
    on_cut: &dyn Fn(SnapshotMeta),
) {
    shared.precopy.replace(Rc::downgrade(precopy));
    let _rearrangement = shared.reservation.get().map(Reservation::begin_rearrangement);
    let Some((outline, mut payload)) = begin(shared).await else {
        return;
    };
    let written = async {
        let mut output = Output::begin(shared, &outline.meta, id, file)?;
        output.add(ChunkKind::Outline, |out| out.append(&mut payload))?;
        let Some(image) = send_until_cut(shared, (&outline, precopy), &mut output, &mut payload).await? else {
            return Ok(false);
        };
        let index = image.meta.last_log_id.map_or(0, |last| last.index);
        precopy.note_cut(index, shared.elided.bytes_up_to(index));
        on_cut(image.meta.clone());
        output.add(ChunkKind::Entries, |out| out.append(&mut payload))?;
        output.cut(shared, &image.meta)?;
        // The log grows from here on, so there is no time for pauses.
        image::complete(shared, &image, output, &|| 0.0).await
    };
    // An error means that the reader has left.
    if !matches!(written.await, Ok::<_, io::Error>(true)) {
        shared.abandon(&outline);
    }
}

/// Begins the pre-copy. Returns the state's identity, and the payload of its outline. `None`: the state has no entries to give.
async fn begin(shared: &Shared) -> Option<(Image, Vec<u8>)> {
    while !shared.has_ended() && !shared.state.borrow().is_emptied {
        {
            let state = &mut *shared.state.borrow_mut();
            if let Ok(entries) = state.machine.shard_mut().precopy_begin() {
                let mut payload = Vec::new();
                encode_state(&entries, &state.machine.head(), &mut payload);
                (state.heads, state.written_bytes) = (None, 0);
                let outline = Image {
                    meta: state.meta(),
                    generation: state.generation,
                    long: None.into(),
                };
                return Some((outline, payload));
            }
            state.clear_image();
        }
        yield_now().await;
    }
    None
}

/// Returns the image of the cut, and leaves the last entries before it in `payload`. `None`: the pre-copy was abandoned.
async fn send_until_cut(
    shared: &Shared,
    (outline, precopy): (&Image, &Precopy),
    output: &mut Output,
    payload: &mut Vec<u8>,
) -> io::Result<Option<Image>> {
    let hurries = || shared.hurries() || precopy.is_urgent();
    let mut pace = Pace::new(&hurries);
    let mut has_warned = false;
    let mut round_bytes = 0;
    while let Some(sample) = sample(shared, outline) {
        let step = precopy.observe(sample);
        if let Some(pacing) = shared.pacing.get().filter(|_| precopy.needs_whole_link()) {
            pacing.needs_whole_link.set(true);
        }
        if step == Step::Cut
            && let Some(image) = cut(shared)
        {
            return Ok(Some(image));
        }
        if step == Step::Shed && !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(
                shard = shared.config.shard,
                bytes = sample.status.unsent_bytes,
                "`limits.evacuation` is about to pass: evicting the entries of this shard that have not moved"
            );
            shared.with_image(outline, |machine| machine.shard_mut().shed_unsent());
        }
        let before = payload.len();
        let progress = shared.with_image(outline, |machine| {
            machine
                .shard_mut()
                .precopy_slice(SLICE_RECORDS, |entry| encode_entry(&entry, payload))
        });
        let has_sent = payload.len() > before;
        let is_round_over = progress == Some(Progress::Done);
        let sent_bytes = sample.status.total_sent_bytes;
        if is_round_over && std::mem::replace(&mut round_bytes, sent_bytes) == sent_bytes && !has_sent {
            Runtime::sleep(IDLE_PAUSE).await;
        }
        let is_full = payload.len() >= CHUNK_BYTES;
        if is_full {
            output.add(ChunkKind::Entries, |out| out.append(payload))?;
            output.flush(shared).await?;
        }
        // A busy core takes milliseconds to come back. A pre-copy that is behind takes a whole chunk each time.
        let leisure = if precopy.is_urgent() { 0.0 } else { shared.leisure() };
        if is_full || !has_sent || leisure > 0.0 {
            pace.rest_partly(leisure).await;
        }
    }
    Ok(None)
}

/// `None` if the pre-copy cannot go on.
fn sample(shared: &Shared, outline: &Image) -> Option<Sample> {
    let (status, records) = shared.with_image(outline, |machine| {
        Some((machine.shard().precopy_status()?, machine.shard().stats().records))
    })??;
    (!shared.has_ended()).then(|| Sample {
        at: shared.ambient.now(),
        status,
        log_bytes: shared.log_bytes(),
        records,
        deadline: shared.pacing.get().and_then(|pacing| pacing.lost_at.get()),
    })
}

fn cut(shared: &Shared) -> Option<Image> {
    let state = &mut *shared.state.borrow_mut();
    state.rewind();
    let entries = state.machine.shard_mut().precopy_cut()?;
    Some(state.begin_image(entries))
}
