//! The global allocator: mimalloc, with a count of each thread's allocations.
//!
//! mimalloc suits a core, which allocates and frees its own blocks only. The count shows the cost of a request independently of the
//! machine's speed.
//!
//! A process that links this crate has no huge pages in its heap. The first write to one stalls its thread for up to milliseconds, which
//! a load generator would report as the server's latency. Where the kernel's setting is `always`, that holds for the first GiB of the
//! heap, and for as much as was [reserved](reserve).

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::{c_int, c_long, c_void};
use std::fs::File;
use std::io::Read as _;
use std::ptr::{null_mut, without_provenance_mut};
use std::sync::atomic::{AtomicUsize, Ordering};

use mimalloc::{MiMalloc, sys};

/// A page is sparse if at most this share of its blocks is taken, in percent.
const SPARSE_PERCENT: usize = 88;

/// The heap's addresses are reserved in multiples of this, as mimalloc would do.
const ARENA_BYTES: usize = 1 << 30;

const MADV_NOHUGEPAGE: c_int = 15;

unsafe extern "C" {
    fn madvise(start: *mut c_void, len_bytes: usize, advice: c_int) -> c_int;
}

/// The most that [`reserve`] was asked for.
static RESERVED_BYTES: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    // Without a destructor or lazy initialisation, so that using it allocates nothing and works for a thread's whole life.
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

/// Allocations and reallocations of the calling thread; 0 unless [`Allocator`] is the global allocator.
#[inline]
pub fn allocations() -> u64 {
    ALLOCATIONS.get()
}

#[inline]
fn count() {
    ALLOCATIONS.set(ALLOCATIONS.get().wrapping_add(1));
}

/// Runs [`forgo_huge_pages`] before `main`, and so before the first allocation.
// SAFETY: the section holds pointers to C functions, and this one needs nothing of Rust's runtime.
#[unsafe(link_section = ".init_array")]
#[used]
static AT_START: extern "C" fn() = forgo_huge_pages;

/// Keeps mimalloc from asking for huge pages, in which a few live blocks would keep 2 MiB resident.
///
/// If the option is off while mimalloc starts, as with its feature `no_thp`, it turns huge pages off for the whole process. The engine
/// wants them for its own memory.
extern "C" fn forgo_huge_pages() {
    // SAFETY: it may be called again, and the process has one thread.
    unsafe { sys::mi_process_init() };
    set_option(sys::mi_option_allow_thp, 0);
    reserve(ARENA_BYTES);
}

/// Reserves addresses for a heap of this size in all, and forbids huge pages there. It takes no memory, and does not allocate.
///
/// mimalloc does not tell which arenas it adds by itself, so the kernel may give those huge pages unasked. That is also all that
/// happens if the addresses are refused.
pub fn reserve(heap_bytes: usize) {
    let heap_bytes = heap_bytes.next_multiple_of(ARENA_BYTES);
    let added_bytes = heap_bytes.saturating_sub(RESERVED_BYTES.fetch_max(heap_bytes, Ordering::Relaxed));
    if added_bytes == 0 {
        return;
    }
    let mut arena = null_mut();
    // SAFETY: it takes any size, on any thread, and writes only the id.
    let error = unsafe { sys::mi_reserve_os_memory_ex(added_bytes, overcommits(), false, false, &raw mut arena) };
    if error != 0 {
        return;
    }
    let mut len_bytes = 0;
    // SAFETY: the arena exists as long as the process, and this advice changes no byte.
    unsafe {
        let start = sys::mi_arena_area(arena, &raw mut len_bytes);
        madvise(start, len_bytes, MADV_NOHUGEPAGE);
    }
}

/// Whether addresses can be made writable without counting against the machine's memory. mimalloc then makes an arena so at once.
fn overcommits() -> bool {
    let mut policy = [0];
    let read = File::open("/proc/sys/vm/overcommit_memory").and_then(|mut file| file.read_exact(&mut policy));
    read.is_err() || policy != *b"2"
}

fn set_option(option: sys::mi_option_t, value: c_long) {
    // SAFETY: it takes any argument, on any thread.
    unsafe { sys::mi_option_set(option, value) };
}

/// Keeps allocations from returning free memory to the system, which leaves that to [`purge`].
///
/// A block of about 256 MiB or more fits none of mimalloc's arenas. It is a mapping of its own, which is removed when it is freed.
pub fn defer_purges() {
    // A negative delay would turn `purge` off too.
    const CENTURY_MS: c_long = 100 * 365 * 24 * 3_600 * 1_000;
    set_option(sys::mi_option_purge_delay, CENTURY_MS);
    // A large block would be returned by the thread that frees it, and so would one that has grown into a mapping of its own.
    set_option(sys::mi_option_arena_purge_immediate_size, c_long::MAX);
    set_option(sys::mi_option_remap_threshold, 0);
    // That clears the deadlines which were set with the usual delay.
    purge();
}

/// Gives up the calling thread's empty pages, so that a [`purge`] finds them.
pub fn collect() {
    mimalloc::collect(false);
}

/// Returns the free memory of the whole process to the system. It takes about 0.2 s for a gigabyte.
pub fn purge() {
    // A thread that has never allocated would collect nothing.
    // SAFETY: it may be called again, on any thread.
    unsafe { sys::mi_thread_init() };
    mimalloc::collect(true);
}

/// Returns whether the block at an address, which the caller holds, is in a sparse page other than the one that is being filled.
pub fn is_sparse(address: usize) -> bool {
    // SAFETY: it may be called on any thread, whichever allocator is the global one. It looks an address up before it reads anything,
    // and is "unsafe" in that its answer may be stale for another thread's page.
    unsafe { sys::mi_unsafe_heap_page_is_under_utilized(null_mut(), without_provenance_mut(address), SPARSE_PERCENT) }
}

/// The allocator to name in `#[global_allocator]`.
#[derive(Debug)]
pub struct Allocator;

// SAFETY: every call goes to mimalloc with at least the layout that was asked for, and counting neither allocates nor unwinds.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count();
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
    use std::sync::Mutex;

    use super::*;

    /// The tests share the process's heap, and a block of one would keep the freed pages of the other from a purge.
    static HEAP: Mutex<()> = Mutex::new(());

    /// The value of a field of the mapping that holds an address.
    fn field_of_mapping(address: usize, name: &str) -> String {
        let holds = |line: &str| {
            let (start, end) = line.split_once(' ')?.0.split_once('-')?;
            let [start, end] = [start, end].map(|text| usize::from_str_radix(text, 16).ok());
            Some((start?..end?).contains(&address))
        };
        let mappings = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let mut lines = mappings.lines().skip_while(|line| holds(line) != Some(true));
        lines.find_map(|line| line.strip_prefix(name)).unwrap().to_owned()
    }

    fn anonymous_mib() -> usize {
        let totals = std::fs::read_to_string("/proc/self/smaps_rollup").unwrap();
        let field = totals.lines().find_map(|line| line.strip_prefix("Anonymous:")).unwrap();
        field.trim().trim_end_matches(" kB").parse::<usize>().unwrap() >> 10
    }

    #[test]
    fn large_blocks_stay_resident_until_a_purge() {
        const MIB: usize = 128;
        let _heap = HEAP.lock();
        defer_purges();
        let whole = Layout::array::<u8>(MIB << 20).unwrap();
        // One block has its size from the start, and one grows to it.
        for first_bytes in [whole.size(), 1 << 20] {
            let first = Layout::array::<u8>(first_bytes).unwrap();
            let before = anonymous_mib();
            // SAFETY: the layouts have a size, and the block is written and freed with the one that it has then.
            unsafe {
                let block = Allocator.realloc(Allocator.alloc(first), first, whole.size());
                block.write_bytes(1, whole.size());
                Allocator.dealloc(std::hint::black_box(block), whole);
            }
            assert!(anonymous_mib() > before + MIB / 2, "{first_bytes}: returned when freed");
            purge();
            assert!(anonymous_mib() < before + MIB / 2, "{first_bytes}: not returned");
        }
    }

    #[test]
    fn the_heap_gets_no_huge_pages_and_the_process_may() {
        let _heap = HEAP.lock();
        let has_huge_pages = std::path::Path::new("/sys/kernel/mm/transparent_hugepage").exists();
        let layout = Layout::array::<u8>(24 << 20).unwrap();
        let mut blocks = Vec::new();
        // The blocks are not written. The second round's exceed the first arena.
        for (heap_bytes, count) in [(0, 2), (4 * ARENA_BYTES, 48)] {
            reserve(heap_bytes);
            for _ in 0..count {
                // SAFETY: the layout has a size.
                let block = unsafe { Allocator.alloc(layout) };
                let flags = field_of_mapping(block.addr(), "VmFlags:");
                assert_eq!(flags.contains(" nh"), has_huge_pages, "block {}: {flags}", blocks.len());
                blocks.push(block);
            }
        }
        for block in blocks {
            // SAFETY: it was allocated with this layout.
            unsafe { Allocator.dealloc(block, layout) };
        }

        let setting_of = |process: u32| {
            let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
            status
                .lines()
                .find(|line| line.starts_with("THP_enabled"))
                .map(str::to_owned)
        };
        assert_eq!(
            setting_of(std::process::id()),
            setting_of(std::os::unix::process::parent_id())
        );
    }
}
