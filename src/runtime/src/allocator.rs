//! The global allocator: mimalloc, with a count of each thread's allocations.
//!
//! mimalloc suits a core, which allocates and frees its own blocks only. The count shows the cost of a request independently of the
//! machine's speed.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::{c_int, c_long};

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
    safe fn mi_option_set(option: c_int, value: c_long);
    safe fn mi_thread_init();
}

/// `mi_option_purge_delay`, in milliseconds.
const PURGE_DELAY: c_int = 15;

/// Keeps allocations from returning free memory to the system, which leaves that to [`purge`].
pub(crate) fn defer_purges() {
    // A negative delay would turn `purge` off too.
    const CENTURY_MS: c_long = 100 * 365 * 24 * 3_600 * 1_000;
    mi_option_set(PURGE_DELAY, CENTURY_MS);
    // That clears the deadlines which were set with the usual delay.
    purge();
}

/// Gives up the calling thread's empty pages, so that a [`purge`] finds them.
pub(crate) fn collect() {
    mi_collect(false);
}

/// Returns the free memory of the whole process to the system. It takes about 0.2 s for a gigabyte.
pub(crate) fn purge() {
    // A thread that has never allocated would collect nothing.
    mi_thread_init();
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

#[cfg(test)]
mod tests {
    use super::*;

    // SAFETY: this is its declaration in `mimalloc.h`, and it only passes `argument` on.
    unsafe extern "C" {
        safe fn mi_options_print_out(out: extern "C" fn(*const std::ffi::c_char, *mut ()), argument: *mut ());
    }

    /// The number of an option may change with mimalloc's version.
    #[test]
    fn the_option_that_defers_purges_is_the_purge_delay() {
        static PRINTED: std::sync::Mutex<String> = std::sync::Mutex::new(String::new());
        extern "C" fn print(text: *const std::ffi::c_char, _: *mut ()) {
            // SAFETY: mimalloc passes a string that ends with a zero byte.
            let text = unsafe { std::ffi::CStr::from_ptr(text) };
            PRINTED.lock().unwrap().push_str(&text.to_string_lossy());
        }
        defer_purges();
        mi_options_print_out(print, std::ptr::null_mut());
        let printed = PRINTED.lock().unwrap();
        assert!(printed.contains("'purge_delay': 3153600000000"), "{printed}");
    }
}
