//! Conditional removal from the front of a queue, which our oldest supported Rust lacks.

use std::collections::VecDeque;

/// See the module.
pub trait TakeFront<T> {
    /// Removes the first item if `is_wanted` holds for it.
    fn take_front_if(&mut self, is_wanted: impl FnOnce(&mut T) -> bool) -> Option<T>;
}

impl<T> TakeFront<T> for VecDeque<T> {
    #[inline]
    fn take_front_if(&mut self, is_wanted: impl FnOnce(&mut T) -> bool) -> Option<T> {
        is_wanted(self.front_mut()?).then(|| self.pop_front())?
    }
}
