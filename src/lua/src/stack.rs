//! A safe form of Lua's stack API, for one call of a Rust function.
//!
//! Any method may raise a Lua error, which unwinds through the caller, and may pause or stop the machine. Misuse is a panic: each method
//! checks its indexes and types, and makes room for what it pushes. A cell whose string is lent out cannot be removed or overwritten.
//!
//! Every `unsafe` block relies on `state` being the running thread of the current machine, inside the frame that this `Stack` was made for.

#![expect(clippy::missing_panics_doc, reason = "the module says when its methods panic")]

use std::cell::Cell;
use std::ffi::{CString, c_int, c_void};
use std::{mem, ptr, slice};

use crate::context::{Context, Event};
use crate::ffi;
use crate::meter::PIECE_BYTES;
use crate::reference::Reference;

/// A cell: from 1 at the bottom, or from -1 at the top.
pub type Index = c_int;

/// A function that scripts can call. It finds its arguments on the stack, and returns the number of results at the top.
pub type Function = fn(&Stack<'_>) -> Index;

/// Cells that stay free, so that an error can always be raised.
const SPARE_CELLS: c_int = 6;

/// The compiler is given its source in pieces of this length, each with a charge.
const SOURCE_PIECE_BYTES: usize = 64;
const STEPS_PER_SOURCE_BYTE: usize = 4;

/// The bytes of a chunk's name that are kept. Messages show 60.
const MAX_NAME_BYTES: usize = 128;

/// The type of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "Lua's types")]
pub enum Type {
    /// The cell is above the top.
    None,
    Nil,
    Boolean,
    /// Light userdata. The only one that scripts can reach is `cjson.null`.
    Userdata,
    Number,
    String,
    Table,
    Function,
    Thread,
}

impl Type {
    /// Its name in Lua's messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "no value",
            Self::Nil => "nil",
            Self::Boolean => "boolean",
            Self::Userdata => "userdata",
            Self::Number => "number",
            Self::String => "string",
            Self::Table => "table",
            Self::Function => "function",
            Self::Thread => "thread",
        }
    }
}

/// See the module.
pub struct Stack<'a> {
    state: *mut ffi::State,
    context: &'a Context,
    /// The highest cell that is known to exist.
    room: Cell<Index>,
    /// The highest cells whose strings are lent out: until the function returns, and for a closure.
    retained: Cell<Index>,
    lent: Cell<Index>,
}

/// The machine.
impl<'a> Stack<'a> {
    /// # Safety
    /// `state` is running in the machine of `context`, at the start of a C function, and only this value uses that frame while it lives.
    pub(crate) unsafe fn enter(state: *mut ffi::State, context: &'a Context) -> Self {
        Self {
            state,
            context,
            // SAFETY: the caller's promise.
            room: Cell::new(unsafe { ffi::lua_gettop(state) } + ffi::MIN_STACK),
            retained: Cell::new(0),
            lent: Cell::new(0),
        }
    }

    pub(crate) fn context(&self) -> &'a Context {
        self.context
    }

    /// What the embedder gave to [`crate::Machine::new`].
    pub fn host<T: 'static>(&self) -> &'a T {
        self.context
            .host
            .downcast_ref()
            .expect("invariant: the embedder knows its own type")
    }

    /// Counts work. Every loop that pushes nothing must call it.
    #[inline]
    pub fn charge(&self, steps: usize) {
        self.context.charge(steps);
    }

    /// Returns [`Event::Waiting`] to the machine's owner, and goes on when that proceeds.
    pub fn wait(&self) {
        self.context.suspend(Event::Waiting);
    }

    /// Reads the clock at once, after work whose time the charged steps do not bound. It may pause or stop the machine.
    pub fn check_limits(&self) {
        self.context.refuel();
    }

    /// Stops the machine. No script can catch that.
    pub fn stop(&self, reason: String) -> ! {
        self.context.stop(reason)
    }

    pub(crate) fn collect_garbage(&self) {
        // SAFETY: see the module. Strings that are lent out are on the stack, and so stay.
        unsafe { ffi::lua_gc(self.state, ffi::GC_COLLECT, 0) };
    }

    /// Opens Lua's base, coroutine, math, string and table libraries, and pushes the table of globals.
    pub(crate) fn open_standard_libraries(&self) {
        for open in [
            ffi::luaopen_base,
            ffi::luaopen_math,
            ffi::luaopen_string,
            ffi::luaopen_table,
        ] {
            // SAFETY: see the module; there is room.
            unsafe { ffi::lua_pushcclosure(self.grown(), open, 0) };
            self.call(0, 0);
        }
        // SAFETY: see the module; there is room.
        unsafe { ffi::lua_pushvalue(self.grown(), ffi::GLOBALS) };
    }

    /// Pops the table that chunks loaded from now on have as their globals.
    pub(crate) fn set_environment(&self) {
        self.table(-1);
        // SAFETY: see the module; it is a table.
        unsafe { ffi::lua_replace(self.shrunk(1), ffi::GLOBALS) };
    }
}

/// Cells.
impl Stack<'_> {
    /// The number of cells in use.
    #[inline]
    pub fn top(&self) -> Index {
        // SAFETY: see the module.
        unsafe { ffi::lua_gettop(self.state) }
    }

    /// Removes cells from the top.
    pub fn pop(&self, count: Index) {
        // SAFETY: see the module; they may be removed.
        unsafe { ffi::lua_settop(self.shrunk(count), -count - 1) };
    }

    /// Removes the cells above one.
    pub fn truncate(&self, top: Index) {
        self.pop((self.top() - top).max(0));
    }

    /// Moves the top value into a cell, and shifts up those above.
    pub fn insert(&self, index: Index) {
        let index = self.absolute(index);
        // SAFETY: see the module; the cells exist and may be changed.
        unsafe { ffi::lua_insert(self.shrunk(self.top() - index + 1), index) };
    }

    /// Pops the top value into a cell.
    pub fn replace(&self, index: Index) {
        let index = self.absolute(index);
        // SAFETY: see the module; the cells exist and may be changed.
        unsafe { ffi::lua_replace(self.shrunk(self.top() - index + 1), index) };
    }

    /// Pops a value and keeps it.
    pub fn keep(&self) -> Reference {
        self.grown();
        // SAFETY: see the module; there is a value, and room.
        Reference(unsafe { ffi::luaL_ref(self.shrunk(1), ffi::REGISTRY) })
    }

    /// The positive index of a cell in use.
    #[inline]
    fn absolute(&self, index: Index) -> Index {
        let top = self.top();
        let index = if index < 0 { top + 1 + index } else { index };
        assert!((1..=top).contains(&index), "no such cell");
        index
    }

    #[inline]
    fn table(&self, index: Index) -> Index {
        assert_eq!(self.kind(index), Type::Table);
        index
    }

    /// The state, with room for another value.
    #[inline]
    fn grown(&self) -> *mut ffi::State {
        let top = self.top();
        if top + SPARE_CELLS >= self.room.get() {
            // SAFETY: see the module.
            if unsafe { ffi::lua_checkstack(self.state, ffi::MIN_STACK) } == 0 {
                self.raise("stack overflow");
            }
            self.room.set(top + ffi::MIN_STACK);
        }
        self.state
    }

    /// The state, whose `count` top cells exist and are not lent out.
    #[inline]
    fn shrunk(&self, count: Index) -> *mut ffi::State {
        let floor = self.retained.get().max(self.lent.get());
        assert!(
            (0..=self.top() - floor).contains(&count),
            "a cell is missing or lent out"
        );
        self.state
    }
}

/// Reading values.
impl Stack<'_> {
    /// The type of a cell, which may be above the top.
    #[inline]
    pub fn kind(&self, index: Index) -> Type {
        if index > self.top() {
            return Type::None;
        }
        // SAFETY: see the module; the cell exists.
        match unsafe { ffi::lua_type(self.state, self.absolute(index)) } {
            0 => Type::Nil,
            1 => Type::Boolean,
            3 => Type::Number,
            4 => Type::String,
            5 => Type::Table,
            6 => Type::Function,
            8 => Type::Thread,
            _ => Type::Userdata,
        }
    }

    /// Whether an optional argument is left out.
    pub fn is_absent(&self, index: Index) -> bool {
        matches!(self.kind(index), Type::None | Type::Nil)
    }

    /// Whether there is a value other than `nil` and `false`.
    pub fn is_true(&self, index: Index) -> bool {
        // SAFETY: see the module; the cell exists.
        index <= self.top() && unsafe { ffi::lua_toboolean(self.state, self.absolute(index)) } != 0
    }

    /// A number, or a string that spells one.
    pub fn number(&self, index: Index) -> Option<f64> {
        let index = (index <= self.top()).then(|| self.absolute(index))?;
        // SAFETY: see the module; the cell exists.
        unsafe {
            let number = ffi::lua_tonumber(self.state, index);
            (number != 0.0 || ffi::lua_isnumber(self.state, index) != 0).then_some(number)
        }
    }

    /// A string, or a number, which becomes one in its cell. The cell and those below it stay until the function returns.
    pub fn string(&self, index: Index) -> Option<&[u8]> {
        // SAFETY: the cell is retained for as long as `self` lives.
        let (index, bytes) = unsafe { self.unguarded_string(index) }?;
        self.retained.set(self.retained.get().max(index));
        Some(bytes)
    }

    /// As [`Stack::string`], but the cell can be removed afterwards.
    pub fn with_string<T>(&self, index: Index, read: impl FnOnce(&[u8]) -> T) -> Option<T> {
        // SAFETY: the cell is lent for as long as `read` has the bytes.
        let (index, bytes) = unsafe { self.unguarded_string(index) }?;
        let before = self.lent.replace(self.lent.get().max(index));
        let result = read(bytes);
        self.lent.set(before);
        Some(result)
    }

    /// # Safety
    /// The bytes are used only while the cell is unchanged.
    unsafe fn unguarded_string(&self, index: Index) -> Option<(Index, &[u8])> {
        let index = (index <= self.top()).then(|| self.absolute(index))?;
        let mut len = 0;
        // SAFETY: see the module. Strings are immutable, never move, and live while a cell holds them.
        unsafe {
            let start = ffi::lua_tolstring(self.state, index, &raw mut len);
            (!start.is_null()).then(|| (index, slice::from_raw_parts(start, len)))
        }
    }

    /// Whether a cell holds what [`Stack::push_marker`] pushes.
    pub(crate) fn is_marker(&self, index: Index) -> bool {
        // SAFETY: see the module; the cell exists.
        !unsafe { ffi::lua_touserdata(self.state, self.absolute(index)) }.is_null()
    }
}

/// Pushing values.
impl Stack<'_> {
    /// Pushes `nil`.
    pub fn push_nil(&self) {
        // SAFETY: see the module; there is room.
        unsafe { ffi::lua_pushnil(self.grown()) };
    }

    /// Pushes `true` or `false`.
    pub fn push_boolean(&self, value: bool) {
        // SAFETY: see the module; there is room.
        unsafe { ffi::lua_pushboolean(self.grown(), value.into()) };
    }

    /// Pushes a number.
    pub fn push_number(&self, value: f64) {
        // SAFETY: see the module; there is room.
        unsafe { ffi::lua_pushnumber(self.grown(), value) };
    }

    /// Pushes a copy of some bytes.
    pub fn push_string(&self, bytes: impl AsRef<[u8]>) {
        let bytes = bytes.as_ref();
        // Hashing them.
        self.charge(4);
        // SAFETY: see the module; there is room. Bytes that are Lua's own are lent out, so the collector keeps them.
        unsafe { ffi::lua_pushlstring(self.grown(), bytes.as_ptr(), bytes.len()) };
    }

    /// Pushes an empty table, with room for a sequence of this length.
    pub fn push_table(&self, items: usize) {
        // SAFETY: see the module; there is room.
        unsafe { ffi::lua_createtable(self.grown(), items.try_into().unwrap_or(0), 0) };
    }

    /// Pushes the value of a cell again.
    pub fn push_copy(&self, index: Index) {
        // SAFETY: see the module; the cell exists, and there is room.
        unsafe { ffi::lua_pushvalue(self.grown(), self.absolute(index)) };
    }

    /// Pushes a value that was kept.
    pub fn push_kept(&self, reference: Reference) {
        // SAFETY: see the module; there is room.
        unsafe { ffi::lua_rawgeti(self.grown(), ffi::REGISTRY, reference.0) };
    }

    /// Pushes `cjson.null`.
    pub(crate) fn push_null(&self) {
        self.push_pointer(ptr::null_mut());
    }

    /// Pushes a value that scripts cannot make.
    pub(crate) fn push_marker(&self) {
        self.push_pointer(ptr::dangling_mut());
    }

    fn push_pointer(&self, pointer: *mut c_void) {
        // SAFETY: see the module; there is room.
        unsafe { ffi::lua_pushlightuserdata(self.grown(), pointer) };
    }
}

/// Tables. Only [`Stack::get`] calls metamethods.
impl Stack<'_> {
    /// Pushes `table[position]`.
    pub fn get_item(&self, table: Index, position: c_int) -> Type {
        // SAFETY: see the module; it is a table, and there is room.
        unsafe { ffi::lua_rawgeti(self.grown(), self.table(table), position) };
        self.kind(-1)
    }

    /// Pops a value into `table[position]`.
    pub fn set_item(&self, table: Index, position: c_int) {
        // SAFETY: see the module; it is a table, and there is a value.
        unsafe { ffi::lua_rawseti(self.shrunk(1), self.table(table), position) };
    }

    /// Pushes `table[name]`.
    pub fn get_field(&self, table: Index, name: &str) -> Type {
        let table = self.absolute(self.table(table));
        self.push_string(name);
        // SAFETY: see the module; it is a table, and the key is at the top.
        unsafe { ffi::lua_rawget(self.state, table) };
        self.kind(-1)
    }

    /// Pops a value into `table[name]`.
    pub fn set_field(&self, table: Index, name: &str) {
        let table = self.absolute(table);
        self.push_string(name);
        self.insert(-2);
        self.set(table);
    }

    /// Pops a value and the key below it into a table.
    pub fn set(&self, table: Index) {
        // SAFETY: see the module; it is a table, and there are two values.
        unsafe { ffi::lua_rawset(self.shrunk(2), self.table(table)) };
    }

    /// Replaces the key at the top by its value in a table.
    pub(crate) fn get(&self, table: Index) {
        self.grown();
        // SAFETY: see the module; the cell exists, and there is a key.
        unsafe { ffi::lua_gettable(self.shrunk(1), self.absolute(table)) };
    }

    /// Pops a key, or `nil` for the start, and pushes the next key and its value. Pushes nothing and returns `false` at the end.
    pub fn next(&self, table: Index) -> bool {
        self.grown();
        // SAFETY: see the module; it is a table, and there are a key and room.
        unsafe { ffi::lua_next(self.shrunk(1), self.table(table)) != 0 }
    }

    /// Pushes a value's metatable, if it has one.
    pub(crate) fn push_metatable(&self, index: Index) -> bool {
        // SAFETY: see the module; the cell exists, and there is room.
        unsafe { ffi::lua_getmetatable(self.grown(), self.absolute(index)) != 0 }
    }

    /// Pops the metatable of a table.
    pub(crate) fn set_metatable(&self, table: Index) {
        self.table(-1);
        // SAFETY: see the module; both are tables.
        unsafe { ffi::lua_setmetatable(self.shrunk(1), self.table(table)) };
    }
}

/// Functions.
impl Stack<'_> {
    /// Pushes a function.
    pub fn push_function(&self, function: Function) {
        self.push_closure(function, 0);
    }

    /// Pops values, and pushes a function that has them as its upvalues.
    pub(crate) fn push_closure(&self, function: Function, upvalues: u8) {
        unsafe extern "C-unwind" fn entry(state: *mut ffi::State) -> c_int {
            // SAFETY: Lua calls it inside the machine. Nothing changes the first upvalue, which `push_closure` made from a `Function`.
            let (stack, function) = unsafe {
                let pointer = ffi::lua_touserdata(state, ffi::upvalue(1));
                (
                    Stack::enter(state, Context::current()),
                    mem::transmute::<*mut c_void, Function>(pointer),
                )
            };
            stack.charge(4);
            let results = function(&stack);
            assert!((0..=stack.top()).contains(&results), "a result is missing");
            results
        }
        let count = c_int::from(upvalues.checked_add(1).expect("invariant: a function has few upvalues"));
        self.push_pointer(function as *mut c_void);
        self.insert(-count);
        // SAFETY: see the module; `insert` has checked the cells.
        unsafe { ffi::lua_pushcclosure(self.state, entry, count) };
    }

    /// Replaces the C function at the top by one that first lets `prepare` check or change the arguments.
    pub(crate) fn wrap(&self, prepare: fn(&Stack<'_>)) {
        unsafe extern "C-unwind" fn entry(state: *mut ffi::State) -> c_int {
            // SAFETY: Lua calls it inside the machine, with the upvalues that `wrap` gave it. The wrapped function has none of its own,
            // so it can run in this frame, for which room is made again.
            unsafe {
                let prepare = ffi::lua_touserdata(state, ffi::upvalue(2));
                let top = ffi::lua_gettop(state);
                mem::transmute::<*mut c_void, fn(&Stack<'_>)>(prepare)(&Stack::enter(state, Context::current()));
                assert_eq!(ffi::lua_gettop(state), top, "the number of arguments has changed");
                ffi::lua_tocfunction(state, ffi::upvalue(1)).expect("invariant: `wrap` has checked it")(state)
            }
        }
        let index = self.absolute(-1);
        // SAFETY: see the module; the cell exists, and there is room.
        let is_plain = unsafe {
            ffi::lua_tocfunction(self.state, index).is_some() && ffi::lua_getupvalue(self.grown(), index, 1).is_null()
        };
        assert!(is_plain, "only a C function without upvalues is wrapped");
        self.push_pointer(prepare as *mut c_void);
        // SAFETY: see the module; there are two values.
        unsafe { ffi::lua_pushcclosure(self.shrunk(2), entry, 2) };
    }

    /// Pushes an upvalue of the running function, counted from 1, or `nil`.
    pub(crate) fn push_upvalue(&self, number: u8) {
        // SAFETY: see the module; there is room, and Lua checks the number.
        unsafe { ffi::lua_pushvalue(self.grown(), ffi::upvalue(c_int::from(number) + 1)) };
    }

    /// Pops a value into an upvalue of the running function.
    pub(crate) fn set_upvalue(&self, number: u8) {
        let index = ffi::upvalue(c_int::from(number) + 1);
        // SAFETY: see the module; the upvalue exists and is not the first, and there is a value.
        unsafe {
            assert!(number > 0 && ffi::lua_type(self.state, index) >= 0, "no such upvalue");
            ffi::lua_replace(self.shrunk(1), index);
        }
    }

    /// Pops a function and its arguments, calls it, and pushes none or one of its results.
    pub fn call(&self, arguments: Index, results: Index) {
        assert!(arguments >= 0 && matches!(results, 0 | 1));
        // SAFETY: see the module; the cells exist, and the result takes the function's.
        unsafe { ffi::lua_call(self.shrunk(arguments + 1), arguments, results) };
    }

    /// Pops a function without arguments, and calls it. Pushes its first result, or else returns `false` and pushes the error, as the
    /// function in the cell `handler` returned it.
    pub fn protected_call(&self, handler: Option<Index>) -> bool {
        let handler = handler.map_or(0, |index| self.absolute(index));
        // SAFETY: see the module; the cells exist, and the result takes the function's.
        unsafe { ffi::lua_pcall(self.shrunk(1), 0, 1, handler) == 0 }
    }

    /// Calls the first cell with the others as its arguments. Replaces them by all its results, or else by the error and returns `false`.
    pub fn protected_call_all(&self) -> bool {
        let cells = self.absolute(-1);
        // SAFETY: see the module; the cells exist, and Lua makes room for the results.
        let status = unsafe { ffi::lua_pcall(self.shrunk(cells), cells - 1, ffi::ALL_RESULTS, 0) };
        // The results may have used the spare cells.
        let top = self.top();
        if top + SPARE_CELLS >= self.room.get() {
            // SAFETY: see the module.
            if unsafe { ffi::lua_checkstack(self.state, SPARE_CELLS + 2) } == 0 {
                self.truncate(0);
                self.raise("stack overflow");
            }
            self.room.set(top + SPARE_CELLS + 2);
        }
        status == 0
    }

    /// Compiles source text, never bytecode. Pushes the function, or else returns `false` and pushes the message.
    pub fn load(&self, source: &[u8], name: &[u8]) -> bool {
        type Pieces<'a> = std::iter::Chain<std::iter::Once<&'a [u8]>, slice::Chunks<'a, u8>>;
        unsafe extern "C-unwind" fn read(_: *mut ffi::State, pieces: *mut c_void, len: *mut usize) -> *const u8 {
            // SAFETY: Lua calls it inside the machine, with the pointer that `load` gave it and a place for the length.
            unsafe {
                let piece = (*pieces.cast::<Pieces<'_>>()).next().unwrap_or_default();
                Context::current().charge(STEPS_PER_SOURCE_BYTE * piece.len());
                len.write(piece.len());
                piece.as_ptr()
            }
        }
        // Lua recognises bytecode by its first byte.
        let mut pieces: Pieces<'_> = std::iter::once(&b" "[..]).chain(source.chunks(SOURCE_PIECE_BYTES));
        let name = c_string(&name[..name.len().min(MAX_NAME_BYTES)]);
        // SAFETY: see the module; there is room, and the threshold is a field of the state. The collector is held off, because the
        // compiler does not anchor all its strings (CVE-2025-49844).
        unsafe {
            let threshold = ffi::generation_lua_gc_threshold(self.grown());
            let before = threshold.replace(usize::MAX);
            let status = ffi::lua_load(self.state, read, (&raw mut pieces).cast(), name.as_ptr());
            threshold.write(before);
            status == 0
        }
    }
}

/// Errors.
impl Stack<'_> {
    /// Raises the value at the top.
    pub fn raise_top(&self) -> ! {
        self.absolute(-1);
        // SAFETY: see the module; there is a value.
        unsafe { ffi::lua_error(self.state) }
    }

    /// Raises a message, after the position of the caller.
    pub fn raise(&self, message: impl AsRef<[u8]>) -> ! {
        let message = message.as_ref();
        // SAFETY: see the module; this takes at most five of the spare cells.
        unsafe {
            ffi::luaL_where(self.state, 1);
            ffi::lua_pushlstring(self.state, message.as_ptr(), message.len());
            ffi::lua_concat(self.state, 2);
            ffi::lua_error(self.state)
        }
    }

    /// Raises Lua's "bad argument" error.
    pub fn raise_argument(&self, argument: Index, message: &str) -> ! {
        let message = c_string(message.as_bytes());
        // SAFETY: see the module; this takes only spare cells.
        unsafe { ffi::luaL_argerror(self.state, argument, message.as_ptr()) }
    }

    /// Pushes `source:line: ` for a caller, 1 being the nearest, or an empty string if that is not a Lua function.
    pub fn push_position(&self, level: u8) {
        // SAFETY: see the module; there is room.
        unsafe { ffi::luaL_where(self.grown(), level.into()) };
    }
}

/// Numbers as C writes and reads them.
impl Stack<'_> {
    /// `%.*g`, with at most 17 digits.
    pub(crate) fn format_number<T>(&self, number: f64, digits: c_int, read: impl FnOnce(&[u8]) -> T) -> T {
        self.charge(24);
        let mut text = [0_u8; 32];
        // SAFETY: the arguments match the format, and the length is the buffer's.
        let len = unsafe {
            ffi::snprintf(
                text.as_mut_ptr().cast(),
                text.len(),
                c"%.*g".as_ptr(),
                digits.min(17),
                number,
            )
        };
        read(&text[..len.unsigned_abs() as usize])
    }

    /// The number at the start of a text, and its length.
    pub(crate) fn parse_number(&self, text: &[u8]) -> Option<(f64, usize)> {
        let bytes = text.iter().take(PIECE_BYTES);
        let len = bytes
            .take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte))
            .count();
        self.charge(16 + len);
        let text = c_string(&text[..len]);
        let mut end = ptr::null_mut();
        // SAFETY: the text ends with a zero, and `strtod` points `end` into it.
        let number = unsafe { ffi::strtod(text.as_ptr(), &raw mut end) };
        let used = end.addr() - text.as_ptr().addr();
        (used > 0 && len < PIECE_BYTES).then_some((number, used))
    }
}

/// A text up to its first zero.
fn c_string(text: &[u8]) -> CString {
    let len = memchr::memchr(0, text).unwrap_or(text.len());
    CString::new(&text[..len]).expect("invariant: it has no zero")
}
