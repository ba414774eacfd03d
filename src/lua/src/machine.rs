//! A Lua state on a native stack of its own, so that it can be left at any point: inside `pcall`, a metamethod, the collector or the
//! compiler.
//!
//! Invariants: Lua code runs only inside [`Machine::proceed`], which points [`CURRENT`] at its context. No `RefCell` of the context is
//! borrowed across a charge. A stopped machine never runs again; dropping it unwinds its stack, which drops the Rust values there, and
//! then frees its heap.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::ffi::{c_int, c_long, c_void};
use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::ptr::{self, NonNull};
use std::rc::Rc;
use std::time::Duration;

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};

use crate::ffi::{self, Hooks};
use crate::heap::{Heap, MEMORY_BYTES};
use crate::library::{self, Libraries};
use crate::meter::{BYTES_PER_STEP, Clock, MAX_STEPS, Meter, PIECE_BYTES, QUANTUM, Verdict};
use crate::stack::Stack;

/// Address space for the native stack. Lua nests 225 calls through C, and the libraries 1,000 levels below those.
const STACK_BYTES: usize = 8 << 20;

/// The collector starts when the heap has grown to this percentage of what it last kept.
const GC_PAUSE: c_int = 150;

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
    /// The task has called [`Stack::wait`]. [`Machine::proceed`] continues it.
    Waiting,
    /// The slice is used up. [`Machine::resume`] starts the next.
    Paused,
    /// The task was ended for this reason, and the machine can only be dropped.
    Stopped(String),
}

/// See the module.
pub struct Machine {
    // Dropped first, since values on its stack refer to the context.
    coroutine: Coroutine<(), Event, String>,
    context: Rc<Context>,
    is_idle: bool,
}

/// What the code inside a machine shares with its owner.
pub(crate) struct Context {
    pub(crate) heap: RefCell<Heap>,
    pub(crate) libraries: Libraries,
    pub(crate) host: Rc<dyn Any>,
    meter: RefCell<Meter>,
    hooks: *mut Hooks,
    /// Steps that were granted and not yet counted, while the machine is not running.
    fuel: Cell<c_long>,
    /// The fuel at the last count.
    granted: Cell<c_long>,
    yielder: Cell<*const Yielder<(), Event>>,
    setup: fn(&Stack<'_>),
    task: Cell<Option<fn(&Stack<'_>)>>,
}

impl Machine {
    /// A machine without a task. Functions find `host` through [`Stack::host`]. `setup` runs before the first task, and adds the embedder's
    /// globals. It fails if the stack cannot be mapped.
    pub fn new(clock: Clock, host: Rc<dyn Any>, setup: fn(&Stack<'_>)) -> io::Result<Self> {
        let context = Rc::new(Context {
            heap: RefCell::new(Heap::new()),
            libraries: Libraries::default(),
            host,
            meter: RefCell::new(Meter::new(clock)),
            hooks: ffi::generation_lua_thread_hooks(),
            fuel: Cell::new(0),
            granted: Cell::new(0),
            yielder: Cell::new(ptr::null()),
            setup,
            task: Cell::new(None),
        });
        let inner = Rc::clone(&context);
        let coroutine = Coroutine::with_stack(DefaultStack::new(STACK_BYTES)?, move |yielder, ()| {
            inner.yielder.set(yielder);
            // SAFETY: the machine is running, as the allocator needs. The allocator never returns null, so there is a state, and a
            // failed call leaves its error on the stack.
            let stack = unsafe {
                let state = ffi::lua_newstate(allocate, ptr::null_mut());
                ffi::lua_gc(state, ffi::GC_SET_PAUSE, GC_PAUSE);
                // Whole cycles, which can be paused like all other work. Incremental steps fall behind a script that makes large strings.
                ffi::lua_gc(state, ffi::GC_SET_STEP_MULTIPLIER, 0);
                ffi::lua_cpcall(state, serve, ptr::null_mut());
                Stack::enter(state, &inner)
            };
            let message = stack.string(-1).unwrap_or(b"it raised an error");
            String::from_utf8_lossy(&message[..message.len().min(256)]).into_owned()
        });
        Ok(Self {
            coroutine,
            context,
            is_idle: true,
        })
    }

    /// Runs the first slice of a task, on an empty Lua stack. An error that it does not catch stops the machine. `seed` keys `math.random`.
    ///
    /// # Panics
    /// If the previous task has not ended with [`Event::Done`].
    pub fn start(&mut self, task: fn(&Stack<'_>), seed: u128) -> Event {
        assert!(self.is_idle, "a machine runs one task at a time");
        let context = &self.context;
        context.task.set(Some(task));
        context.libraries.reset(seed);
        context.meter.borrow_mut().start_task();
        context.fuel.set(Context::FULL);
        self.resume()
    }

    /// Runs another slice.
    ///
    /// # Panics
    /// As [`Machine::proceed`].
    pub fn resume(&mut self) -> Event {
        self.context.meter.borrow_mut().start_slice();
        self.proceed()
    }

    /// Continues the current slice. The time since [`Event::Waiting`] counts as the task's.
    ///
    /// # Panics
    /// If the machine has stopped, or inside another machine.
    pub fn proceed(&mut self) -> Event {
        let context = &*self.context;
        assert!(CURRENT.get().is_null(), "machines do not nest");
        context.granted.set(context.fuel.get());
        let hooks = Hooks {
            fuel: context.fuel.get(),
            refuel,
            unwind,
            protect,
        };
        // SAFETY: they are this thread's, since a machine is not `Send`, and no reference to them exists.
        unsafe { context.hooks.write(hooks) };
        let running = Running::new(context);
        let event = match self.coroutine.resume(()) {
            CoroutineResult::Yield(event) => event,
            CoroutineResult::Return(reason) => Event::Stopped(reason),
        };
        drop(running);
        context.fuel.set(context.count());
        self.is_idle = event == Event::Done;
        event
    }

    /// The steps of the current slice, and roughly its time.
    pub fn slice(&self) -> (usize, Duration) {
        self.context.meter.borrow().slice()
    }

    /// Says whether a task is stopped after [`MAX_STEPS`] or [`MAX_TIME`](crate::MAX_TIME), as at first. If not, that is up to the caller.
    pub fn set_bounded(&self, is_bounded: bool) {
        self.context.meter.borrow_mut().is_bounded = is_bounded;
    }

    /// The memory that counts against [`MEMORY_BYTES`].
    pub fn used_bytes(&self) -> usize {
        self.context.heap.borrow().used_bytes()
    }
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

    /// # Safety
    /// The caller runs inside a machine, and keeps the reference on that machine's stack.
    pub(crate) unsafe fn current<'a>() -> &'a Self {
        // SAFETY: `proceed` has set it, and the context outlives the stack.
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

/// The outermost Lua function. It only ends with an error.
unsafe extern "C-unwind" fn serve(state: *mut ffi::State) -> c_int {
    // SAFETY: Lua calls it inside the machine.
    let context = unsafe { Context::current() };
    let run = |task: fn(&Stack<'_>)| {
        // SAFETY: this is the frame of a C function, and the previous `Stack` of it is gone.
        task(&unsafe {
            ffi::lua_settop(state, 0);
            Stack::enter(state, context)
        });
    };
    run(library::open);
    run(context.setup);
    loop {
        if let Some(task) = context.task.take() {
            run(task);
        }
        context.suspend(Event::Done);
    }
}

/// Lua's allocator. It stops the machine instead of failing, so no script can catch a lack of memory.
unsafe extern "C-unwind" fn allocate(_: *mut c_void, old: *mut u8, old_len: usize, len: usize) -> *mut u8 {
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
