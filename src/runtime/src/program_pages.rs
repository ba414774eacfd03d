//! Takes the pages of the program file out of the resident size, so that only those which are used again count.
//!
//! A start touches most of the program's code once, and the kernel maps the neighbours of each page too. A cache would keep that much
//! memory from its entries for ever. The pages stay in the page cache, from which the kernel maps them again, or reclaims them.
//!
//! The unsafe code here is one system call, on read-only mappings whose every page equals the file.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::ops::Range;

/// Unmaps the program's code and constants.
pub(crate) fn unmap() -> io::Result<()> {
    let program = fs::read_link("/proc/self/exe")?;
    let lines = BufReader::new(File::open("/proc/self/smaps")?).lines();
    for range in unchanged_ranges(lines.map_while(Result::ok), &program.to_string_lossy()) {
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
fn unchanged_ranges(smaps: impl Iterator<Item = String>, path: &str) -> Vec<Range<usize>> {
    let (mut ranges, mut mapping) = (Vec::new(), None);
    for line in smaps {
        let mut words = line.split_whitespace();
        match (words.next(), words.next()) {
            (Some("Anonymous:" | "Swap:"), size) if size != Some("0") => mapping = None,
            (Some("VmFlags:"), _) => ranges.extend(mapping.take()),
            (Some(range), Some("r-xp" | "r--p")) if line.ends_with(path) => {
                let address = |text| usize::from_str_radix(text, 16).ok();
                mapping = range
                    .split_once('-')
                    .and_then(|(start, end)| Some(address(start)?..address(end)?));
            }
            _ => {}
        }
    }
    ranges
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
        let ranges = unchanged_ranges(text.concat().lines().map(str::to_owned), "/bin/node");
        assert_eq!(ranges, [0x1000..0x2000, 0x6000..0x7000]);
        unmap().unwrap();
    }
}
