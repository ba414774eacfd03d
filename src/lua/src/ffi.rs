//! The part of the C API of Lua 5.1 that is used, and the interface of `include/metered.h`. Any of Lua's functions may unwind.

use std::ffi::{c_char, c_int, c_long, c_void};

#[repr(C)]
pub(crate) struct State([u8; 0]);

pub(crate) type CFunction = unsafe extern "C-unwind" fn(*mut State) -> c_int;
pub(crate) type Protected = unsafe extern "C-unwind" fn(*mut State, *mut c_void);
type Allocator = unsafe extern "C-unwind" fn(*mut c_void, *mut u8, usize, usize) -> *mut u8;
type Reader = unsafe extern "C-unwind" fn(*mut State, *mut c_void, *mut usize) -> *const u8;

/// One for each thread, owned by C.
#[repr(C)]
pub(crate) struct Hooks {
    /// The steps that may still be taken before `refuel` is called.
    pub(crate) fuel: c_long,
    pub(crate) refuel: unsafe extern "C-unwind" fn(),
    pub(crate) unwind: extern "C-unwind" fn(),
    pub(crate) protect: unsafe extern "C-unwind" fn(Protected, *mut State, *mut c_void, *const c_int),
}

pub(crate) const REGISTRY: c_int = -10_000;
pub(crate) const GLOBALS: c_int = -10_002;
pub(crate) const ALL_RESULTS: c_int = -1;
/// The free cells with which a C function starts.
pub(crate) const MIN_STACK: c_int = 20;

pub(crate) const GC_COLLECT: c_int = 2;
pub(crate) const GC_SET_PAUSE: c_int = 6;
pub(crate) const GC_SET_STEP_MULTIPLIER: c_int = 7;

pub(crate) const fn upvalue(number: c_int) -> c_int {
    GLOBALS - number
}

unsafe extern "C" {
    pub(crate) safe fn generation_lua_thread_hooks() -> *mut Hooks;
    pub(crate) fn generation_lua_gc_threshold(state: *mut State) -> *mut usize;
    pub(crate) fn snprintf(out: *mut c_char, len: usize, format: *const c_char, ...) -> c_int;
    pub(crate) fn strtod(text: *const c_char, end: *mut *mut c_char) -> f64;
}

unsafe extern "C-unwind" {
    pub(crate) fn lua_newstate(allocator: Allocator, data: *mut c_void) -> *mut State;
    pub(crate) fn lua_cpcall(state: *mut State, function: CFunction, data: *mut c_void) -> c_int;
    pub(crate) fn lua_gc(state: *mut State, what: c_int, data: c_int) -> c_int;
    pub(crate) fn lua_load(state: *mut State, reader: Reader, data: *mut c_void, name: *const c_char) -> c_int;
    pub(crate) fn lua_call(state: *mut State, arguments: c_int, results: c_int);
    pub(crate) fn lua_pcall(state: *mut State, arguments: c_int, results: c_int, handler: c_int) -> c_int;
    pub(crate) fn lua_error(state: *mut State) -> !;

    pub(crate) fn lua_gettop(state: *mut State) -> c_int;
    pub(crate) fn lua_settop(state: *mut State, index: c_int);
    pub(crate) fn lua_checkstack(state: *mut State, cells: c_int) -> c_int;
    pub(crate) fn lua_insert(state: *mut State, index: c_int);
    pub(crate) fn lua_replace(state: *mut State, index: c_int);
    pub(crate) fn lua_concat(state: *mut State, count: c_int);

    pub(crate) fn lua_type(state: *mut State, index: c_int) -> c_int;
    pub(crate) fn lua_isnumber(state: *mut State, index: c_int) -> c_int;
    pub(crate) fn lua_toboolean(state: *mut State, index: c_int) -> c_int;
    pub(crate) fn lua_tonumber(state: *mut State, index: c_int) -> f64;
    pub(crate) fn lua_tolstring(state: *mut State, index: c_int, len: *mut usize) -> *const u8;
    pub(crate) fn lua_touserdata(state: *mut State, index: c_int) -> *mut c_void;
    pub(crate) fn lua_tocfunction(state: *mut State, index: c_int) -> Option<CFunction>;
    pub(crate) fn lua_getupvalue(state: *mut State, index: c_int, number: c_int) -> *const c_char;

    pub(crate) fn lua_pushnil(state: *mut State);
    pub(crate) fn lua_pushboolean(state: *mut State, value: c_int);
    pub(crate) fn lua_pushnumber(state: *mut State, value: f64);
    pub(crate) fn lua_pushlstring(state: *mut State, bytes: *const u8, len: usize);
    pub(crate) fn lua_pushlightuserdata(state: *mut State, pointer: *mut c_void);
    pub(crate) fn lua_pushcclosure(state: *mut State, function: CFunction, upvalues: c_int);
    pub(crate) fn lua_pushvalue(state: *mut State, index: c_int);

    pub(crate) fn lua_createtable(state: *mut State, items: c_int, fields: c_int);
    pub(crate) fn lua_gettable(state: *mut State, table: c_int);
    pub(crate) fn lua_rawget(state: *mut State, table: c_int);
    pub(crate) fn lua_rawset(state: *mut State, table: c_int);
    pub(crate) fn lua_rawgeti(state: *mut State, table: c_int, key: c_int);
    pub(crate) fn lua_rawseti(state: *mut State, table: c_int, key: c_int);
    pub(crate) fn lua_next(state: *mut State, table: c_int) -> c_int;
    pub(crate) fn lua_getmetatable(state: *mut State, index: c_int) -> c_int;
    pub(crate) fn lua_setmetatable(state: *mut State, index: c_int) -> c_int;

    pub(crate) fn luaL_ref(state: *mut State, table: c_int) -> c_int;
    pub(crate) fn luaL_where(state: *mut State, level: c_int);
    pub(crate) fn luaL_argerror(state: *mut State, argument: c_int, message: *const c_char) -> !;

    pub(crate) fn luaopen_base(state: *mut State) -> c_int;
    pub(crate) fn luaopen_math(state: *mut State) -> c_int;
    pub(crate) fn luaopen_string(state: *mut State) -> c_int;
    pub(crate) fn luaopen_table(state: *mut State) -> c_int;
}
