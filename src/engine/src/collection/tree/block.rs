//! The memory of a leaf.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use crate::memory;

/// A longer block is never [moved](crate::repack), because the allocator cannot tell how full its page is. It gives its own memory back
/// when it is freed, so that its neighbours keep only addresses.
pub(super) const MOVED_BYTES: usize = 64 << 10;

/// Bytes that clones share.
#[derive(Debug, Clone)]
pub(super) struct Block(pub(super) Arc<[u8]>);

impl Deref for Block {
    type Target = Arc<[u8]>;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Block {
    #[inline]
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl Drop for Block {
    #[inline]
    fn drop(&mut self) {
        if self.0.len() > MOVED_BYTES
            && let Some(bytes) = Arc::get_mut(&mut self.0)
        {
            memory::give_back(bytes);
        }
    }
}
