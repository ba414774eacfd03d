//! What the code inside a machine shares with its owner, and the hooks through which C reaches it: memory, fuel, pauses and errors.
//!
//! Invariants: Lua code runs only inside [`Context::run`], which points [`CURRENT`] at its context. No `RefCell` of the context is borrowed
//! across a charge.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::ffi::{c_int, c_long, c_void};
use std::panic::{self, AssertUnwindSafe};
use std::ptr::{self, NonNull};
use std::rc::Rc;

use corosensei::Yielder;

use crate::ffi::{self, Hooks};
use crate::heap::{Heap, MEMORY_BYTES};
use crate::library_state::LibraryState;
use crate::meter::{BYTES_PER_STEP, Clock, MAX_STEPS, Meter, PIECE_BYTES, QUANTUM, Verdict};

/// What a call of the allocator counts as.
const ALLOCATION_STEPS: usize = 4;

thread_local! {
    /// The context of the machine that is running.
    static CURRENT: Cell<*const Context> = const { Cell::new(ptr::null()) };
}

/// Why a machine has returned to its caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The task has ended, and another may start.
    Done,
    /// The task has called [`Stack::wait`](crate::Stack::wait). [`Machine::proceed`](crate::Machine::proceed) continues it.
    Waiting,
    /// The slice is used up. [`Machine::resume`](crate::Machine::resume) starts the next.
    Paused,
    /// The task was ended for this reason, and the machine can only be dropped.
    Stopped(String),
}

/// See the module.
pub(crate) struct Context {
    pub(crate) heap: RefCell<Heap>,
    pub(crate) libraries: LibraryState,
    pub(crate) host: Rc<dyn Any>,
    pub(crate) meter: RefCell<Meter>,
    hooks: *mut Hooks,
    /// Steps that were granted and not yet counted, while the machine is not running.
    fuel: Cell<c_long>,
    /// The fuel at the last count.
    granted: Cell<c_long>,
    yielder: Cell<*const Yielder<(), Event>>,
}

/// Sets [`CURRENT`] for its lifetime.
struct Running;

impl Running {
    fn new(context: &Context) -> Self {
        CURRENT.set(context);
        Self
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        CURRENT.set(ptr::null());
    }
}

impl Context {
    const FULL: c_long = (QUANTUM as u64).cast_signed() as c_long;

    pub(crate) fn new(clock: Clock, host: Rc<dyn Any>) -> Self {
        Self {
            heap: RefCell::new(Heap::new()),
            libraries: LibraryState::default(),
            host,
            meter: RefCell::new(Meter::new(clock)),
            hooks: ffi::generation_lua_thread_hooks(),
            fuel: Cell::new(0),
            granted: Cell::new(0),
            yielder: Cell::new(ptr::null()),
        }
    }

    /// # Safety
    /// The yielder is that of the coroutine in which all code of this context runs.
    pub(crate) unsafe fn set_yielder(&self, yielder: &Yielder<(), Event>) {
        self.yielder.set(yielder);
    }

    /// Forgets what the previous task has set and used. `seed` keys `math.random`.
    #[inline]
    pub(crate) fn start_task(&self, seed: u128) {
        self.libraries.reset(seed);
        self.meter.borrow_mut().start_task();
        self.fuel.set(Self::FULL);
    }

    /// Makes this the running context while `resume` runs the machine's coroutine.
    ///
    /// # Panics
    /// Inside another machine.
    #[inline]
    pub(crate) fn run(&self, resume: impl FnOnce() -> Event) -> Event {
        assert!(CURRENT.get().is_null(), "machines do not nest");
        self.granted.set(self.fuel.get());
        let hooks = Hooks {
            fuel: self.fuel.get(),
            refuel,
            unwind,
            protect,
        };
        // SAFETY: they are this thread's, since a context is not `Send`, and no reference to them exists.
        unsafe { self.hooks.write(hooks) };
        let running = Running::new(self);
        let event = resume();
        drop(running);
        self.fuel.set(self.count());
        event
    }

    /// # Safety
    /// The caller runs inside a machine, and keeps the reference on that machine's stack.
    pub(crate) unsafe fn current<'a>() -> &'a Self {
        // SAFETY: `run` has set it, and the context outlives the stack.
        unsafe { &*CURRENT.get() }
    }

    #[inline]
    pub(crate) fn charge(&self, steps: usize) {
        let steps = c_long::try_from(steps.min(MAX_STEPS + 1)).unwrap_or(c_long::MAX);
        // SAFETY: the hooks are this thread's, and are only accessed through pointers.
        let fuel = unsafe {
            (*self.hooks).fuel -= steps;
            (*self.hooks).fuel
        };
        if fuel < 0 {
            self.refuel();
        }
    }

    pub(crate) fn suspend(&self, event: Event) {
        assert!(ptr::eq(CURRENT.get(), self), "only a running machine is suspended");
        // SAFETY: the machine is running, so this is its stack, on which the yielder lives.
        unsafe { (*self.yielder.get()).suspend(event) };
    }

    pub(crate) fn stop(&self, reason: String) -> ! {
        self.suspend(Event::Stopped(reason));
        panic!("a stopped machine was resumed");
    }

    pub(crate) fn stop_for_memory(&self) -> ! {
        self.stop(format!("it exceeded {} MiB of memory", MEMORY_BYTES >> 20))
    }

    /// Gives the meter the steps since the last count, and returns the fuel.
    fn count(&self) -> c_long {
        // SAFETY: as in `charge`.
        let fuel = unsafe { (*self.hooks).fuel };
        let steps = self.granted.replace(fuel) - fuel;
        self.meter.borrow_mut().count(steps.unsigned_abs() as usize);
        fuel
    }

    /// Reads the clock, and pauses or stops the machine if it is over a limit.
    #[cold]
    pub(crate) fn refuel(&self) {
        self.count();
        self.granted.set(Self::FULL);
        // SAFETY: as in `charge`.
        unsafe { (*self.hooks).fuel = Self::FULL };
        let verdict = self.meter.borrow_mut().judge();
        match verdict {
            Verdict::Continue => {}
            Verdict::Pause => self.suspend(Event::Paused),
            Verdict::Stop(reason) => self.stop(reason),
        }
    }
}

/// Lua's allocator. It stops the machine instead of failing, so no script can catch a lack of memory.
pub(crate) unsafe extern "C-unwind" fn allocate(_: *mut c_void, old: *mut u8, old_len: usize, len: usize) -> *mut u8 {
    // SAFETY: Lua calls it inside the machine.
    let context = unsafe { Context::current() };
    let old = NonNull::new(old);
    if old.is_none() && len == 0 {
        return ptr::null_mut();
    }
    context.charge(ALLOCATION_STEPS);
    let mut new = ptr::null_mut();
    if len > 0 {
        if let Some(old) = old.filter(|_| Heap::block_size(old_len) == Heap::block_size(len)) {
            return old.as_ptr();
        }
        let block = context.heap.borrow_mut().allocate(len);
        new = block.unwrap_or_else(|| context.stop_for_memory()).as_ptr();
    }
    if let Some(old) = old {
        let kept = old_len.min(len);
        for start in (0..kept).step_by(PIECE_BYTES) {
            let piece = PIECE_BYTES.min(kept - start);
            context.charge(piece / BYTES_PER_STEP);
            // SAFETY: the blocks are distinct, and both hold `kept` bytes.
            unsafe { ptr::copy_nonoverlapping(old.as_ptr().add(start), new.add(start), piece) };
        }
        // SAFETY: Lua gives back a block of this heap with the length that it asked for.
        unsafe { context.heap.borrow_mut().free(old, old_len) };
    }
    new
}

unsafe extern "C-unwind" fn refuel() {
    // SAFETY: Lua calls it inside the machine.
    unsafe { Context::current() }.refuel();
}

/// The payload with which a Lua error unwinds. The error's value is on the Lua stack.
struct Raised;

extern "C-unwind" fn unwind() {
    // This does not run the panic hook.
    panic::resume_unwind(Box::new(Raised));
}

/// Calls a function, and catches the error that Lua has addressed to this call by setting `status`. Cancellation and panics pass.
unsafe extern "C-unwind" fn protect(
    function: ffi::Protected,
    state: *mut ffi::State,
    data: *mut c_void,
    status: *const c_int,
) {
    // SAFETY: Lua passes a function with its arguments.
    if let Err(payload) = panic::catch_unwind(AssertUnwindSafe(|| unsafe { function(state, data) })) {
        // SAFETY: the status is in the caller's frame.
        if !payload.is::<Raised>() || unsafe { status.read_volatile() } == 0 {
            panic::resume_unwind(payload);
        }
    }
}
