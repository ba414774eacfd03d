//! A Lua state on a native stack of its own, so that it can be left at any point: inside `pcall`, a metamethod, the collector or the
//! compiler.
//!
//! A stopped machine never runs again; dropping it unwinds its stack, which drops the Rust values there, and then frees its heap.

use std::any::Any;
use std::cell::Cell;
use std::ffi::c_int;
use std::rc::Rc;
use std::time::Duration;
use std::{io, ptr};

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult};

use crate::context::{Context, Event, allocate};
use crate::meter::Clock;
use crate::stack::Stack;
use crate::{ffi, library};

/// Address space for the native stack. Lua nests 225 calls through C, and the libraries 1,000 levels below those.
const STACK_BYTES: usize = 8 << 20;

/// The collector starts when the heap has grown to this percentage of what it last kept.
const GC_PAUSE: c_int = 150;

/// See the module.
pub struct Machine {
    // Dropped first, since values on its stack refer to the context.
    coroutine: Coroutine<(), Event, String>,
    shared: Rc<Shared>,
    is_idle: bool,
}

/// What a machine shares with its coroutine.
struct Shared {
    context: Context,
    setup: fn(&Stack<'_>),
    task: Cell<Option<fn(&Stack<'_>)>>,
}

impl Machine {
    /// A machine without a task. Functions find `host` through [`Stack::host`]. `setup` runs before the first task, and adds the embedder's
    /// globals. It fails if the stack cannot be mapped.
    pub fn new(clock: Clock, host: Rc<dyn Any>, setup: fn(&Stack<'_>)) -> io::Result<Self> {
        let shared = Rc::new(Shared {
            context: Context::new(clock, host),
            setup,
            task: Cell::new(None),
        });
        let inner = Rc::clone(&shared);
        let coroutine = Coroutine::with_stack(DefaultStack::new(STACK_BYTES)?, move |yielder, ()| {
            // SAFETY: this is the machine's only coroutine.
            unsafe { inner.context.set_yielder(yielder) };
            // SAFETY: the machine is running, as the allocator needs. The allocator never returns null, so there is a state, and a
            // failed call leaves its error on the stack.
            let stack = unsafe {
                let state = ffi::lua_newstate(allocate, ptr::null_mut());
                ffi::lua_gc(state, ffi::GC_SET_PAUSE, GC_PAUSE);
                // Whole cycles, which can be paused like all other work. Incremental steps fall behind a script that makes large strings.
                ffi::lua_gc(state, ffi::GC_SET_STEP_MULTIPLIER, 0);
                ffi::lua_cpcall(state, serve, Rc::as_ptr(&inner).cast_mut().cast());
                Stack::enter(state, &inner.context)
            };
            let message = stack.string(-1).unwrap_or(b"it raised an error");
            String::from_utf8_lossy(&message[..message.len().min(256)]).into_owned()
        });
        Ok(Self {
            coroutine,
            shared,
            is_idle: true,
        })
    }

    /// Runs the first slice of a task, on an empty Lua stack. An error that it does not catch stops the machine. `seed` keys `math.random`.
    ///
    /// # Panics
    /// If the previous task has not ended with [`Event::Done`].
    pub fn start(&mut self, task: fn(&Stack<'_>), seed: u128) -> Event {
        assert!(self.is_idle, "a machine runs one task at a time");
        self.shared.task.set(Some(task));
        self.shared.context.start_task(seed);
        self.resume()
    }

    /// Runs another slice.
    ///
    /// # Panics
    /// As [`Machine::proceed`].
    pub fn resume(&mut self) -> Event {
        self.shared.context.meter.borrow_mut().start_slice();
        self.proceed()
    }

    /// Continues the current slice. The time since [`Event::Waiting`] counts as the task's.
    ///
    /// # Panics
    /// If the machine has stopped, or inside another machine.
    pub fn proceed(&mut self) -> Event {
        let event = self.shared.context.run(|| match self.coroutine.resume(()) {
            CoroutineResult::Yield(event) => event,
            CoroutineResult::Return(reason) => Event::Stopped(reason),
        });
        self.is_idle = event == Event::Done;
        event
    }

    /// The steps of the current slice, and roughly its time.
    pub fn slice(&self) -> (usize, Duration) {
        self.shared.context.meter.borrow().slice()
    }

    /// Says whether a task is stopped after [`MAX_STEPS`](crate::MAX_STEPS) or [`MAX_TIME`](crate::MAX_TIME), as at first. If not,
    /// that is up to the caller.
    pub fn set_bounded(&self, is_bounded: bool) {
        self.shared.context.meter.borrow_mut().is_bounded = is_bounded;
    }

    /// The memory that counts against [`MEMORY_BYTES`](crate::MEMORY_BYTES).
    pub fn used_bytes(&self) -> usize {
        self.shared.context.heap.borrow().used_bytes()
    }
}

/// The outermost Lua function. It only ends with an error.
unsafe extern "C-unwind" fn serve(state: *mut ffi::State) -> c_int {
    // SAFETY: its argument is the pointer that `Machine::new` gave to `lua_cpcall`, and the coroutine keeps that value alive.
    let shared = unsafe { &*ffi::lua_touserdata(state, 1).cast::<Shared>() };
    let context = &shared.context;
    let run = |task: fn(&Stack<'_>)| {
        // SAFETY: this is the frame of a C function, and the previous `Stack` of it is gone.
        task(&unsafe {
            ffi::lua_settop(state, 0);
            Stack::enter(state, context)
        });
    };
    run(library::open);
    run(shared.setup);
    loop {
        if let Some(task) = shared.task.take() {
            run(task);
        }
        context.suspend(Event::Done);
    }
}
