//! What a region asks Linux for.

use std::ptr::{NonNull, null_mut};

use libc::{MAP_ANONYMOUS, MAP_FAILED, MAP_FIXED, MAP_NORESERVE, MAP_PRIVATE, PROT_NONE, PROT_READ, PROT_WRITE, c_int};

use super::{CHUNK_BYTES, refuse};

/// What is reserved and not usable counts against no limit of memory, whatever the policy of overcommitting is.
const FLAGS: c_int = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;

/// Addresses that nobody else gets, with nothing behind them.
pub(super) fn reserve(len_bytes: usize) -> NonNull<u8> {
    // SAFETY: new addresses, chosen by the kernel.
    let start = unsafe { libc::mmap(null_mut(), len_bytes, PROT_NONE, FLAGS, -1, 0) };
    match NonNull::new(start) {
        Some(reserved) if start != MAP_FAILED => reserved.cast(),
        _ => refuse(len_bytes),
    }
}

/// Gives reserved addresses back, with all that is behind them.
///
/// # Safety
/// They are the caller's, and nothing refers to them.
pub(super) unsafe fn release(start: NonNull<u8>, len_bytes: usize) {
    // SAFETY: promised by the caller.
    unsafe { libc::munmap(start.as_ptr().cast(), len_bytes) };
}

/// Has reserved addresses read and written from now on: zeros where nothing was written.
///
/// # Safety
/// They are the caller's, and whole pages.
pub(super) unsafe fn make_usable(start: NonNull<u8>, len_bytes: usize) {
    // SAFETY: promised by the caller; what is there stays.
    let refused = unsafe { libc::mprotect(start.as_ptr().cast(), len_bytes, PROT_READ | PROT_WRITE) };
    if refused != 0 {
        refuse(len_bytes);
    }
}

/// Moves what is in a chunk to another place, without copying it.
///
/// # Safety
/// Both are the caller's, and nothing refers to them.
pub(super) unsafe fn take(from: NonNull<u8>, to: NonNull<u8>) {
    // The old addresses stay reserved, or somebody else might get them before they are given back.
    let flags = libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED | libc::MREMAP_DONTUNMAP;
    let to = to.as_ptr().cast::<libc::c_void>();
    // SAFETY: promised by the caller.
    let moved = unsafe { libc::mremap(from.as_ptr().cast(), CHUNK_BYTES, CHUNK_BYTES, flags, to) };
    if moved == MAP_FAILED {
        refuse(CHUNK_BYTES);
    }
}

/// Gives the memory of a chunk back; it is usable as before, and zero.
///
/// # Safety
/// It is the caller's, and nothing refers to it.
pub(super) unsafe fn clear(chunk: NonNull<u8>) {
    // A new mapping in the old one's place: advice alone would leave it marked for huge pages.
    let flags = FLAGS | MAP_FIXED;
    // SAFETY: promised by the caller.
    let start = unsafe { libc::mmap(chunk.as_ptr().cast(), CHUNK_BYTES, PROT_READ | PROT_WRITE, flags, -1, 0) };
    if start == MAP_FAILED {
        refuse(CHUNK_BYTES);
    }
}

/// Lets the kernel put a huge page behind a chunk.
///
/// # Safety
/// It is the caller's.
pub(super) unsafe fn allow_huge(chunk: NonNull<u8>) {
    // Advice: a kernel built without huge pages refuses, and nothing but speed is lost.
    // SAFETY: promised by the caller; what is there stays.
    unsafe { libc::madvise(chunk.as_ptr().cast(), CHUNK_BYTES, libc::MADV_HUGEPAGE) };
}

/// Puts a huge page behind the chunk at an address. If the kernel refuses, nothing but speed is lost.
pub(super) fn collapse(address: usize) {
    /// Since Linux 6.1.
    const MADV_COLLAPSE: c_int = 25;
    // SAFETY: this advice keeps the contents of whatever is mapped there, and fails if nothing is.
    unsafe { libc::madvise(std::ptr::without_provenance_mut(address), CHUNK_BYTES, MADV_COLLAPSE) };
}

/// Gives back the memory of the pages that lie within some bytes, which are zero then.
pub(super) fn give_back(bytes: &mut [u8]) {
    // SAFETY: it only reads a number.
    let page_bytes = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(CHUNK_BYTES);
    let skipped = bytes.as_ptr().align_offset(page_bytes).min(bytes.len());
    let pages = &mut bytes[skipped..];
    let len_bytes = pages.len() / page_bytes * page_bytes;
    // SAFETY: these are whole pages that nobody else refers to, and zeros are bytes like any others.
    unsafe { libc::madvise(pages.as_mut_ptr().cast(), len_bytes, libc::MADV_DONTNEED) };
}
