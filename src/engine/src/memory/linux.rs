//! What a region asks Linux for.

use std::ptr::{NonNull, null_mut};

use libc::{MAP_ANONYMOUS, MAP_FAILED, MAP_NORESERVE, MAP_PRIVATE, PROT_NONE, PROT_READ, PROT_WRITE, c_int};

use super::{CHUNK_BYTES, refuse};

/// What is reserved and not usable counts against no limit of memory, whatever the policy of overcommitting is.
const FLAGS: c_int = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;

/// The size of a page with which a huge page is a chunk.
const SMALL_PAGE_BYTES: usize = 4 << 10;

/// Addresses that nobody else gets, aligned to a chunk, with nothing behind them.
pub(super) fn reserve(len_bytes: usize) -> NonNull<u8> {
    // SAFETY: new addresses, chosen by the kernel.
    let mapped = unsafe { libc::mmap(null_mut(), len_bytes + CHUNK_BYTES, PROT_NONE, FLAGS, -1, 0) };
    let space = match NonNull::new(mapped) {
        Some(space) if mapped != MAP_FAILED => space.cast::<u8>(),
        _ => refuse(len_bytes),
    };
    let skipped_bytes = space.align_offset(CHUNK_BYTES);
    // SAFETY: all three parts are whole pages of the new mapping, which is a chunk longer than the part that is kept.
    unsafe {
        let start = space.add(skipped_bytes);
        if skipped_bytes > 0 {
            release(space, skipped_bytes);
        }
        release(start.add(len_bytes), CHUNK_BYTES - skipped_bytes);
        forbid_huge(start, len_bytes);
        start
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

/// Moves all that came from one [`reserve`] to the start of another, without copying it, and gives the old addresses back.
///
/// # Safety
/// Both are the caller's, and nothing refers to them. All of the first is usable, and the second is at least as long.
pub(super) unsafe fn relocate(from: NonNull<u8>, to: NonNull<u8>, len_bytes: usize) {
    // gVisor, Valgrind and Linux before 5.7 know no other flags.
    let flags = libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED;
    // A call moves a part of one mapping, and any two chunks may be in different ones.
    for offset in (0..len_bytes).step_by(CHUNK_BYTES) {
        // SAFETY: promised by the caller.
        let moved = unsafe {
            let target = to.add(offset).as_ptr().cast::<libc::c_void>();
            libc::mremap(
                from.add(offset).as_ptr().cast(),
                CHUNK_BYTES,
                CHUNK_BYTES,
                flags,
                target,
            )
        };
        if moved == MAP_FAILED {
            refuse(CHUNK_BYTES);
        }
    }
}

/// Moves what is in a chunk to another, without copying it where the kernel can. The first stays usable, and is zero.
///
/// # Safety
/// Both are the caller's and usable, and nothing refers to them.
pub(super) unsafe fn take(from: NonNull<u8>, to: NonNull<u8>) {
    // Without the last flag, another thread could get the old addresses. Where it is refused, the chunk is copied.
    let flags = libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED | libc::MREMAP_DONTUNMAP;
    let target = to.as_ptr().cast::<libc::c_void>();
    // SAFETY: promised by the caller. If a failure has unmapped the target, `make_usable` aborts.
    unsafe {
        if libc::mremap(from.as_ptr().cast(), CHUNK_BYTES, CHUNK_BYTES, flags, target) == MAP_FAILED {
            make_usable(to, CHUNK_BYTES);
            to.copy_from_nonoverlapping(from, CHUNK_BYTES);
            clear(from);
        }
    }
}

/// Gives the memory of a chunk back; it is usable as before, and zero.
///
/// # Safety
/// It is the caller's, and nothing refers to it.
pub(super) unsafe fn clear(chunk: NonNull<u8>) {
    // A new mapping in its place would never merge with its neighbours again.
    // SAFETY: promised by the caller.
    let refused = unsafe { libc::madvise(chunk.as_ptr().cast(), CHUNK_BYTES, libc::MADV_DONTNEED) };
    // The kernel refuses for locked memory.
    if refused != 0 {
        // SAFETY: promised by the caller.
        unsafe { chunk.write_bytes(0, CHUNK_BYTES) };
    }
}

/// Lets the kernel put a huge page behind a chunk, if that is the size of one.
///
/// # Safety
/// It is the caller's.
pub(super) unsafe fn allow_huge(chunk: NonNull<u8>) {
    // With pages of 16 or 64 KiB a huge one has 32 or 512 MiB, and would make cleared chunks resident again.
    if page_bytes() == SMALL_PAGE_BYTES {
        // Advice: a kernel built without huge pages refuses, and nothing but speed is lost.
        // SAFETY: promised by the caller; what is there stays.
        unsafe { libc::madvise(chunk.as_ptr().cast(), CHUNK_BYTES, libc::MADV_HUGEPAGE) };
    }
}

/// Keeps the kernel from putting huge pages behind some chunks, as it does unasked if its setting is `always`.
///
/// # Safety
/// They are the caller's.
pub(super) unsafe fn forbid_huge(start: NonNull<u8>, len_bytes: usize) {
    // SAFETY: promised by the caller; what is there stays.
    unsafe { libc::madvise(start.as_ptr().cast(), len_bytes, libc::MADV_NOHUGEPAGE) };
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
    let page_bytes = page_bytes();
    let skipped = bytes.as_ptr().align_offset(page_bytes).min(bytes.len());
    let pages = &mut bytes[skipped..];
    let len_bytes = pages.len() / page_bytes * page_bytes;
    // SAFETY: these are whole pages that nobody else refers to, and zeros are bytes like any others.
    unsafe { libc::madvise(pages.as_mut_ptr().cast(), len_bytes, libc::MADV_DONTNEED) };
}

fn page_bytes() -> usize {
    // SAFETY: it only reads a number.
    usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(CHUNK_BYTES)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::memory::Region;

    /// The flags of each mapping that holds some of these chunks.
    fn mappings(region: &Region, chunks: Range<usize>) -> Vec<String> {
        let [first, end] = [chunks.start, chunks.end].map(|chunk| region.start.addr().get() + chunk * CHUNK_BYTES);
        let overlaps = |line: &str| {
            let (from, to) = line.split_once(' ')?.0.split_once('-')?;
            let [from, to] = [from, to].map(|text| usize::from_str_radix(text, 16).ok());
            Some(from? < end && to? > first)
        };
        let mut found = std::collections::BTreeMap::new();
        let mut current = None;
        let text = std::fs::read_to_string("/proc/self/smaps").unwrap();
        for line in text.lines() {
            if let Some(is_wanted) = overlaps(line) {
                current = is_wanted.then_some(line);
            } else if let Some((head, flags)) = current.zip(line.strip_prefix("VmFlags:")) {
                // The file may repeat a mapping while other threads change theirs.
                found.insert(head, flags.to_owned());
            }
        }
        found.into_values().collect()
    }

    /// Uses a chunk as an arena does.
    fn fill(region: &mut Region, chunk: usize) {
        region.forbid_huge(chunk);
        *region.get_mut::<u8>(chunk * CHUNK_BYTES) = 1;
        region.allow_huge(chunk);
    }

    fn filled(chunks: usize) -> Region {
        let mut region = Region::new(0, 4_096);
        for chunk in 0..chunks {
            assert!(region.add_chunk());
            fill(&mut region, chunk);
        }
        region
    }

    #[test]
    fn only_chunks_that_were_allowed_one_may_get_a_huge_page() {
        let has_huge_pages = std::path::Path::new("/sys/kernel/mm/transparent_hugepage").exists();
        let is_forbidden =
            |region: &Region, chunk: usize| mappings(region, chunk..chunk + 1)[0].contains(" nh") || !has_huge_pages;
        let mut region = filled(40);
        assert!(region.add_chunk());
        assert!(is_forbidden(&region, 40), "a new chunk");
        let is_allowed = mappings(&region, 0..40).iter().all(|flags| flags.contains(" hg"));
        assert_eq!(is_allowed, has_huge_pages && page_bytes() == SMALL_PAGE_BYTES);

        region.clear(7);
        region.forbid_huge(7);
        assert!(is_forbidden(&region, 7), "a chunk that is used again");
        region.truncate(20);
        assert!(region.add_chunk());
        assert!(is_forbidden(&region, 20), "a chunk that is added again");
    }

    #[test]
    fn chunks_that_are_cleared_and_used_again_take_no_more_mappings() {
        const CHUNKS: usize = 200;
        let mut region = filled(CHUNKS);
        let count = |region: &Region| mappings(region, 0..CHUNKS).len();
        let before = count(&region);
        assert!(before <= 3, "{before} mappings after two moves");
        for first in [0, 1] {
            let chunks = (first..CHUNKS).step_by(2);
            chunks.clone().for_each(|chunk| region.clear(chunk));
            assert_eq!(count(&region), before, "with holes");
            chunks.for_each(|chunk| fill(&mut region, chunk));
            assert_eq!(count(&region), before, "filled again");
        }
    }

    #[test]
    fn a_locked_chunk_is_cleared_too() {
        let mut region = filled(1);
        // SAFETY: it changes no byte.
        assert_eq!(unsafe { libc::mlock(region.start.as_ptr().cast(), 1) }, 0);
        region.clear(0);
        assert_eq!(region.get::<u8>(0), &0);
    }

    /// The filter binds only the test's own thread, and refuses what gVisor does.
    #[test]
    fn a_region_moves_where_the_flag_dontunmap_is_refused() {
        use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, BPF_W, seccomp_data, sock_filter};

        let step = |code: u32, k: u32, jf: u8| sock_filter {
            code: code as u16,
            jt: 0,
            jf,
            k,
        };
        let flags_offset = std::mem::offset_of!(seccomp_data, args) + 3 * size_of::<u64>();
        let mut steps = [
            step(BPF_LD | BPF_W | BPF_ABS, 0, 0),
            step(BPF_JMP | BPF_JEQ, libc::SYS_mremap as u32, 3),
            step(BPF_LD | BPF_W | BPF_ABS, flags_offset as u32, 0),
            step(BPF_JMP | BPF_JSET, libc::MREMAP_DONTUNMAP as u32, 1),
            step(BPF_RET, libc::SECCOMP_RET_ERRNO | libc::EINVAL as u32, 0),
            step(BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
        ];
        let program = libc::sock_fprog {
            len: steps.len() as u16,
            filter: steps.as_mut_ptr(),
        };
        // SAFETY: the kernel only reads the program, during the call.
        unsafe {
            assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_u64, 0_u64, 0_u64, 0_u64), 0);
            let mode = u64::from(libc::SECCOMP_MODE_FILTER);
            assert_eq!(libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program), 0);
        }
        let mut region = filled(40);
        assert!((0..region.chunks()).all(|chunk| region.get::<u8>(chunk * CHUNK_BYTES) == &1));
        let mut other = Region::new(0, 1);
        assert!(other.add_chunk());
        region.give_chunk(0, &mut other);
        assert_eq!([region.get::<u8>(0), other.get(0)], [&0, &1]);
    }
}
