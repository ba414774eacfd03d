//! The global allocator: mimalloc, with a count of each thread's allocations.
//!
//! mimalloc suits a core, which allocates and frees its own blocks only. The count shows the cost of a request independently of the
//! machine's speed.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

use mimalloc::MiMalloc;

thread_local! {
    // Without a destructor or lazy initialisation, so that using it allocates nothing and works for a thread's whole life.
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

/// Allocations and reallocations of the calling thread; 0 unless [`Allocator`] is the global allocator.
pub fn allocations() -> u64 {
    ALLOCATIONS.get()
}

fn count() {
    ALLOCATIONS.set(ALLOCATIONS.get().wrapping_add(1));
}

/// The alignment that every block of mimalloc has.
const WORD_BYTES: usize = size_of::<usize>();

// SAFETY: these are their declarations in `mimalloc.h`. They take any argument, on any thread, whichever allocator is the global one.
unsafe extern "C" {
    safe fn mi_malloc(size: usize) -> *mut std::ffi::c_void;
    safe fn mi_collect(force: bool);
}

/// Returns what the calling thread has freed to the system, without mimalloc's usual delay.
pub(crate) fn release() {
    mi_collect(true);
}

/// See the module.
#[derive(Debug)]
pub struct Allocator;

// SAFETY: every call goes to mimalloc with at least the layout that was asked for, and counting neither allocates nor unwinds.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count();
        if layout.align() <= WORD_BYTES {
            // The aligned variant takes three times the instructions.
            return mi_malloc(layout.size()).cast();
        }
        // SAFETY: the caller upholds the contract of this method.
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count();
        // SAFETY: the caller upholds the contract of this method.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        count();
        // SAFETY: the caller upholds the contract of this method, and mimalloc allocated the block.
        unsafe { MiMalloc.realloc(block, layout, new_size) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of this method, and mimalloc allocated the block.
        unsafe { MiMalloc.dealloc(block, layout) }
    }
}
