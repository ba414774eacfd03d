//! What stands in for the system where addresses cannot be reserved without memory, as under Miri, which checks what is built on top: all of it is
//! usable at once.

use std::alloc::{Layout, alloc_zeroed, dealloc};
use std::ptr::NonNull;

use super::{CHUNK_BYTES, refuse};

fn layout(len_bytes: usize) -> Layout {
    Layout::from_size_align(len_bytes, CHUNK_BYTES).expect("invariant: less than all addresses there are")
}

pub(super) fn reserve(len_bytes: usize) -> NonNull<u8> {
    // SAFETY: no region is empty, with the chunks behind its end.
    let start = unsafe { alloc_zeroed(layout(len_bytes)) };
    NonNull::new(start).unwrap_or_else(|| refuse(len_bytes))
}

/// # Safety
/// It came from [`reserve`], and nothing refers to it.
pub(super) unsafe fn release(start: NonNull<u8>, len_bytes: usize) {
    // SAFETY: promised by the caller.
    unsafe { dealloc(start.as_ptr(), layout(len_bytes)) };
}

/// # Safety
/// None needed here.
pub(super) unsafe fn make_usable(_: NonNull<u8>, _: usize) {}

/// # Safety
/// Both came from [`reserve`], the first with this length and the second with no less, and nothing refers to them.
pub(super) unsafe fn relocate(from: NonNull<u8>, to: NonNull<u8>, len_bytes: usize) {
    // SAFETY: promised by the caller.
    unsafe {
        to.copy_from_nonoverlapping(from, len_bytes);
        release(from, len_bytes);
    }
}

/// # Safety
/// Both are the caller's, and nothing refers to them.
pub(super) unsafe fn take(from: NonNull<u8>, to: NonNull<u8>) {
    // SAFETY: promised by the caller.
    unsafe {
        to.copy_from_nonoverlapping(from, CHUNK_BYTES);
        clear(from);
    }
}

/// # Safety
/// It is the caller's, and nothing refers to it.
pub(super) unsafe fn clear(chunk: NonNull<u8>) {
    // SAFETY: promised by the caller.
    unsafe { chunk.write_bytes(0, CHUNK_BYTES) };
}

/// # Safety
/// None needed here.
pub(super) unsafe fn allow_huge(_: NonNull<u8>) {}

/// # Safety
/// None needed here.
pub(super) unsafe fn forbid_huge(_: NonNull<u8>, _: usize) {}

pub(super) const fn collapse(_: usize) {}

pub(super) const fn give_back(_: &mut [u8]) {}
