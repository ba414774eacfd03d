//! Takes the pages of the program file out of the resident size, so that only those which are used again count.
//!
//! A start touches most of the program's code once, and the kernel maps the neighbours of each page too. A cache would keep that much
//! memory from its entries for ever. The pages stay in the page cache, from which the kernel maps them again, or reclaims them.
//!
//! The unsafe code here is one system call, on read-only mappings whose every page equals the file.

use std::ops::Range;
use std::{env, io};

use procfs_core::FromRead as _;
use procfs_core::process::{MMPermissions, MMapPath, MemoryMap, MemoryMaps};

/// Unmaps the program's code and constants.
pub(crate) fn unmap() -> io::Result<()> {
    let program = MMapPath::Path(env::current_exe()?);
    let mappings = MemoryMaps::from_file("/proc/self/smaps").map_err(io::Error::other)?;
    for range in unchanged_ranges(&mappings, &program) {
        // SAFETY: the mapping is read-only, lasts as long as the process and has no private page, so it reads the same afterwards.
        unsafe {
            libc::madvise(
                std::ptr::without_provenance_mut(range.start),
                range.len(),
                libc::MADV_DONTNEED,
            )
        };
    }
    Ok(())
}

/// The read-only mappings of a file in which no page was changed, as relocations and breakpoints do.
fn unchanged_ranges(mappings: &MemoryMaps, file: &MMapPath) -> Vec<Range<usize>> {
    let is_unchanged = |mapping: &&MemoryMap| {
        let is_zero = |size: &str| mapping.extension.map.get(size) == Some(&0);
        mapping.pathname == *file
            && mapping.perms - MMPermissions::EXECUTE == MMPermissions::READ | MMPermissions::PRIVATE
            && is_zero("Anonymous")
            && is_zero("Swap")
    };
    let addresses = mappings.iter().filter(is_unchanged).map(|mapping| mapping.address);
    addresses.map(|(start, end)| start as usize..end as usize).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unchanged_mappings_of_the_program_are_unmapped() {
        let mappings = [
            ("1000-2000 r-xp 0 fe:00 1 /bin/node", 0, 0),
            ("2000-3000 r--p 0 fe:00 1 /bin/node", 4, 0),
            ("3000-4000 r--p 0 fe:00 1 /bin/node", 0, 4),
            ("4000-5000 rw-p 0 fe:00 1 /bin/node", 0, 0),
            ("5000-6000 r-xp 0 fe:00 2 /lib/libc", 0, 0),
            ("6000-7000 r--p 0 fe:00 1 /bin/node", 0, 0),
        ];
        let text = mappings.map(|(head, private, swapped)| {
            format!("{head}\nAnonymous: {private} kB\nSwap: {swapped} kB\nVmFlags: rd\n")
        });
        let mappings = MemoryMaps::from_read(text.concat().as_bytes()).unwrap();
        let ranges = unchanged_ranges(&mappings, &MMapPath::Path("/bin/node".into()));
        assert_eq!(ranges, [0x1000..0x2000, 0x6000..0x7000]);
        unmap().unwrap();
    }
}
