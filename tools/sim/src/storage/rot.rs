//! What a disk holds otherwise than it was written, found when its machine starts: flipped bits, and blocks that went to another place.
//!
//! One kind of damage is left out: the last frame of a journal is protected by nothing that follows it, so that bad it is taken for torn, which
//! is what a power cut does to it (`generation_engine::journal`). A disk that loses what was acknowledged without a trace is one that lies, and
//! no node can tell. So a journal reads as far as it did, or not at all.

use generation_env::disk::BLOCK_BYTES;

use super::journal;
use super::{Storage, parent};
use crate::dice::Dice;

/// Of the damaged places, those in which a write went elsewhere; in the others a bit has flipped.
const MISPLACED_PER_MILLE: u64 = 250;

/// What is known of the damage of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Rot {
    /// There is none.
    #[default]
    Sound,
    /// There is some, and whoever reads it may refuse to start.
    Damaged,
    /// The node has refused to start.
    Refused,
}

impl Storage {
    /// Damages what was written to files, whatever they are for, in so many places.
    pub(crate) fn rot(&mut self, places: u64, dice: &mut Dice) {
        let whole = self.clone();
        self.rot = Rot::Damaged;
        for _ in 0..places {
            let Some((path, offset)) = self.any_byte(dice) else {
                return;
            };
            let before = self.content(&path).cloned().unwrap_or_default();
            if dice.chance(MISPLACED_PER_MILLE) {
                self.misplace(&path, offset / BLOCK_BYTES as u64, dice);
            } else {
                self.flip(&path, offset, dice.below(8) as u8);
            }
            let directory = parent(&path);
            let end = |storage: &Self| journal::read(storage, directory, |_| ()).map(|found| found.next_sequence);
            if end(self).is_ok_and(|now| end(&whole) != Ok(now)) {
                self.overwrite(&path, &before);
            }
        }
    }

    /// Has a block that was written be where another should be, as if the disk had taken the one place for the other.
    fn misplace(&mut self, path: &str, block: u64, dice: &mut Dice) {
        let Some(mut content) = self.content(path).cloned() else {
            return;
        };
        let bytes = content.read(block * BLOCK_BYTES as u64, BLOCK_BYTES);
        let elsewhere = dice.below(content.len().div_ceil(BLOCK_BYTES as u64));
        content.write(block * BLOCK_BYTES as u64, &vec![0; bytes.len()]);
        // The last block may be a short one, and the file stays as long as it is.
        let room = content.len() - elsewhere * BLOCK_BYTES as u64;
        content.write(elsewhere * BLOCK_BYTES as u64, &bytes[..bytes.len().min(room as usize)]);
        self.overwrite(path, &content);
    }

    /// A byte of a block that was written, of any file: large ones are no likelier.
    fn any_byte(&self, dice: &mut Dice) -> Option<(String, u64)> {
        let written = |path| Some((path, self.content(path)?.written().collect::<Vec<_>>()));
        let mut files: Vec<(&str, Vec<u64>)> = self.paths().filter_map(written).collect();
        files.retain(|(_, blocks)| !blocks.is_empty());
        let (path, blocks) = files.get(dice.below(files.len() as u64) as usize)?;
        let block = blocks[dice.below(blocks.len() as u64) as usize];
        Some((
            (*path).to_owned(),
            block * BLOCK_BYTES as u64 + dice.below(BLOCK_BYTES as u64),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::DiskWeather;

    #[test]
    fn what_was_written_is_damaged_and_nothing_else() {
        let mut storage = Storage::default();
        let mut dice = Dice::new(1);
        for (path, block) in [("empty", None), ("first", Some(0)), ("third", Some(2))] {
            let inode = storage.create(path).unwrap();
            storage
                .allocate(&DiskWeather::default(), inode, 4 * BLOCK_BYTES as u64)
                .unwrap();
            if let Some(block) = block {
                let id = storage.begin_write(inode, block * BLOCK_BYTES as u64, &[7; BLOCK_BYTES]);
                storage
                    .finish_write(&DiskWeather::default(), &mut dice, inode, id)
                    .unwrap();
            }
        }
        let blocks = |storage: &Storage, path: &str| -> Vec<[bool; 2]> {
            let bytes = storage.content(path).unwrap().read(0, 4 * BLOCK_BYTES);
            let blocks = bytes.chunks(BLOCK_BYTES);
            // Whether it has what was written, and whether it has what was not.
            blocks
                .map(|block| [block.contains(&7), block.iter().any(|byte| ![0, 7].contains(byte))])
                .collect()
        };
        let nothing = [false; 2];
        let written = [true, false];
        let mut flipped = 0;
        let mut misplaced = 0;
        for _ in 0..40 {
            let mut storage = storage.clone();
            storage.rot(1, &mut dice);
            assert_eq!(storage.rot, Rot::Damaged);
            assert_eq!(blocks(&storage, "empty"), [nothing; 4]);
            let [first, third] = ["first", "third"].map(|path| blocks(&storage, path));
            assert!(first[0] == written || third[2] == written, "one of them is whole");
            flipped += u32::from(first[0] == [true; 2]);
            misplaced += u32::from(first[0] == nothing && first[1..].contains(&written));
        }
        assert!(flipped > 0 && misplaced > 0, "{flipped} flipped, {misplaced} misplaced");
    }
}
