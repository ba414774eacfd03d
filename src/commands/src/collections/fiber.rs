//! A function on a native stack of its own, so that it can pause in the middle of a command. Each turn lends it a [`Keyspace`].
//!
//! # Invariants
//! - A [`Lease`] has a pointer only while [`Fiber::resume`] runs, which borrows the keyspace for that long.
//! - What is borrowed through a lease ends before it pauses, because that takes `&mut`.
//!
//! Dropping a paused fiber unwinds its stack, which drops the values there.

#![expect(unsafe_code, reason = "a paused stack outlives the keyspace of each turn")]

use std::io;
use std::ptr::NonNull;

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};

use super::{Access, Keyspace};

/// Address space for a stack. No command recurses deeper than a tree or a sort.
const STACK_BYTES: usize = 1 << 20;

/// A key with its database, and what the caller must be allowed.
pub(crate) type OwnedKey = (u8, Vec<u8>, Access);

/// A keyspace, and the work after which the function should pause.
type Turn = (NonNull<dyn Keyspace>, usize);

/// The end of a turn that is not the last.
#[derive(Debug)]
pub(crate) struct Pause {
    /// The work of the turn, in Lua instructions.
    pub(crate) work: usize,
    /// The keys that later turns must show instead.
    pub(crate) keys: Option<Vec<OwnedKey>>,
}

/// The stack of a fiber that has ended, kept for the next.
#[derive(Default)]
pub(crate) struct SpareStack(Option<DefaultStack>);

/// See the module.
pub(crate) struct Fiber<R>(Coroutine<Turn, Pause, R>);

impl<R: 'static> Fiber<R> {
    /// A fiber that has not started. The function gets its first budget. It fails if no stack can be mapped.
    pub(crate) fn new(
        spare: &mut SpareStack,
        function: impl FnOnce(Lease<'_>, usize) -> R + 'static,
    ) -> io::Result<Self> {
        let stack = spare.0.take().map_or_else(|| DefaultStack::new(STACK_BYTES), Ok)?;
        Ok(Self(Coroutine::with_stack(stack, |yielder, (keys, budget): Turn| {
            let keys = Some(keys);
            function(Lease { yielder, keys }, budget)
        })))
    }

    /// Runs a turn. Returns the function's result, unless it has paused.
    pub(crate) fn resume(&mut self, keys: &mut dyn Keyspace, budget: usize) -> Result<R, Pause> {
        // SAFETY: only the lifetime changes, and the lease gives the pointer up before this function returns.
        let keys =
            unsafe { std::mem::transmute::<NonNull<dyn Keyspace + '_>, NonNull<dyn Keyspace>>(NonNull::from(keys)) };
        match self.0.resume((keys, budget)) {
            CoroutineResult::Return(result) => Ok(result),
            CoroutineResult::Yield(pause) => Err(pause),
        }
    }

    /// Keeps the stack of a fiber that has ended.
    pub(crate) fn retire(self, spare: &mut SpareStack) {
        spare.0 = Some(self.0.into_stack());
    }
}

/// The keyspace of the current turn, as the function sees it.
pub(crate) struct Lease<'a> {
    yielder: &'a Yielder<Turn, Pause>,
    keys: Option<NonNull<dyn Keyspace>>,
}

const IN_TURN: &str = "invariant: keys are used only during a turn";

impl Lease<'_> {
    pub(super) fn keys(&self) -> &dyn Keyspace {
        // SAFETY: see the module. The keyspace is borrowed exclusively by `resume`, which does not use it.
        unsafe { self.keys.expect(IN_TURN).as_ref() }
    }

    pub(super) fn keys_mut(&mut self) -> &mut dyn Keyspace {
        // SAFETY: as in `keys`, and `&mut self` excludes other references.
        unsafe { self.keys.expect(IN_TURN).as_mut() }
    }

    /// Ends the turn, and returns the budget of the next.
    pub(super) fn pause(&mut self, pause: Pause) -> usize {
        self.keys = None;
        let (keys, budget) = self.yielder.suspend(pause);
        self.keys = Some(keys);
        budget
    }
}
