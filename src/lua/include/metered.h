/*
 * Compiled in front of every file of Lua 5.1.5. It redefines macros, so that every long loop of the interpreter, the collector, the
 * compiler and the libraries charges the meter, so that errors unwind instead of jumping over Rust frames, and so that long strings are
 * hashed whole.
 *
 * A charge may switch stacks, and may never return. That is safe at any point: nothing touches a paused state, and a stopped one is
 * freed without being read.
 */
#if __has_include("lobject.h") /* not in the compiler's feature probes */

#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* luaconf.h is read once, here, and has sections for these. */
#define LUA_CORE
#define loslib_c

#include "lua.h"
#include "lgc.h"
#include "lmem.h"
#include "lobject.h"
#include "lopcodes.h"
#include "lstate.h"
#include "lstring.h"
#include "ltable.h"

#if LUA_VERSION_NUM != 501
#error "the macros below are those of Lua 5.1"
#endif

/* `Hooks` in ffi.rs. */
struct generation_hooks {
  long fuel;
  void (*refuel)(void);
  void (*unwind)(void);
  void (*protect)(void (*)(lua_State *, void *), lua_State *, void *, volatile int *);
};

/* Weak, because every file defines them. Without this header the crate does not link. */
__attribute__((weak, tls_model("initial-exec"))) __thread struct generation_hooks generation_lua_hooks;
__attribute__((weak)) struct generation_hooks *generation_lua_thread_hooks(void) { return &generation_lua_hooks; }
__attribute__((weak)) size_t *generation_lua_gc_threshold(lua_State *L) { return &G(L)->GCthreshold; }

#define METERED static inline __attribute__((always_inline))

METERED void meter_charge(size_t steps) {
  if (__builtin_expect((generation_lua_hooks.fuel -= (long)steps) < 0, 0)) generation_lua_hooks.refuel();
}

#define STEP(value) (meter_charge(1), (value))

/* Errors. `f` and `ud` are the arguments of luaD_rawrunprotected, the only user of LUAI_TRY. */

#undef LUAI_THROW
#define LUAI_THROW(L, c) (meter_charge(256), generation_lua_hooks.unwind())
#undef LUAI_TRY
#define LUAI_TRY(L, c, a) generation_lua_hooks.protect(f, L, ud, &(c)->status)
#undef luai_jmpbuf
#define luai_jmpbuf int

/* Each instruction that runs, or that is searched for a variable's name. */
#undef GET_OPCODE
#define GET_OPCODE(i) STEP((OpCode)(((i) >> POS_OP) & MASK1(SIZE_OP, 0)))

/* Each link of the compiler's jump lists, which it walks in quadratic time. */
#undef GETARG_sBx
#define GETARG_sBx(i) STEP(GETARG_Bx(i) - MAXARG_sBx)

/* Each value that is copied: arguments, results, and all loops of the table library. */
#undef checkliveness
#define checkliveness(g, obj) meter_charge(1)

/* Each slot of a table or stack that is cleared, counted, or skipped by `next`. */
#undef setnilvalue
#define setnilvalue(obj) (meter_charge(1), (obj)->tt = LUA_TNIL)
#undef ttisnil
#define ttisnil(o) STEP(ttype(o) == LUA_TNIL)

/* Each link of a collision chain, in tables and among interned strings, and each open upvalue. */
#undef gnext
#define gnext(n) (*STEP(&(n)->i_key.nk.next))
#undef rawgco2ts
#define rawgco2ts(o) STEP(&(o)->ts)
#undef gco2uv
#define gco2uv(o) STEP(&(o)->uv)

/* Each value and object that the collector visits, marks or keeps. The allocator charges for those that it frees. */
#undef iscollectable
#define iscollectable(o) STEP(ttype(o) >= LUA_TSTRING)
#undef testbits
#define testbits(x, m) STEP((x) & (m))
#undef luaC_white
#define luaC_white(g) STEP((lu_byte)((g)->currentwhite & WHITEBITS))

/* Strings are copied, compared and measured in pieces. */

#define METER_PIECE ((size_t)16384)
#define METER_BYTES_PER_STEP 64

METERED void *meter_memcpy(void *to, const void *from, size_t len) {
  size_t done = 0;
  for (; len - done > METER_PIECE; done += METER_PIECE) {
    meter_charge(METER_PIECE / METER_BYTES_PER_STEP);
    memcpy((char *)to + done, (const char *)from + done, METER_PIECE);
  }
  meter_charge((len - done) / METER_BYTES_PER_STEP);
  memcpy((char *)to + done, (const char *)from + done, len - done);
  return to;
}

METERED int meter_memcmp(const void *left, const void *right, size_t len) {
  size_t done = 0;
  for (;;) {
    size_t piece = len - done < METER_PIECE ? len - done : METER_PIECE;
    int order = memcmp((const char *)left + done, (const char *)right + done, piece);
    meter_charge(piece / METER_BYTES_PER_STEP);
    done += piece;
    if (order != 0 || done == len) return order;
  }
}

static inline size_t meter_strlen(const char *text) {
  size_t len = 0;
  for (;;) {
    size_t piece = strnlen(text + len, METER_PIECE);
    meter_charge(1 + piece / METER_BYTES_PER_STEP);
    len += piece;
    if (piece < METER_PIECE) return len;
  }
}

/* By bytes, whatever the locale. */
static inline int meter_strcoll(const char *left, const char *right) {
  for (;; left += METER_PIECE, right += METER_PIECE) {
    size_t piece = strnlen(left, METER_PIECE);
    int order = strncmp(left, right, METER_PIECE);
    meter_charge(1 + piece / METER_BYTES_PER_STEP);
    if (order != 0 || piece < METER_PIECE) return order;
  }
}

static inline char *meter_strchr(const char *text, int byte) {
  meter_strlen(text);
  return (char *)strchr(text, byte);
}

/* The C library reads a number in one piece, so a longer text is not a number. */
static inline int meter_numeral(const char *text, char **end) {
  size_t len = strnlen(text, METER_PIECE);
  meter_charge(8 + len / 4);
  *end = (char *)text;
  return len < METER_PIECE;
}

static inline double meter_strtod(const char *text, char **end) { return meter_numeral(text, end) ? strtod(text, end) : 0; }

static inline unsigned long meter_strtoul(const char *text, char **end, int base) {
  return meter_numeral(text, end) ? strtoul(text, end, base) : 0;
}

#undef memcpy
#define memcpy meter_memcpy
#undef memcmp
#define memcmp meter_memcmp
#undef strlen
#define strlen meter_strlen
#undef strcoll
#define strcoll meter_strcoll
#undef strchr
#define strchr meter_strchr
#undef strtod
#define strtod meter_strtod
#undef strtoul
#define strtoul meter_strtoul
#undef sprintf
#define sprintf(...) (meter_charge(24), sprintf(__VA_ARGS__))

/* Most numbers that become text are small integers, for which the C library takes thousands of instructions. */
static inline void number_to_text(char *text, double number) {
  if (!(number >= 1 && number < 1e14 && number == (double)(int64_t)number)) {
    sprintf(text, LUA_NUMBER_FMT, number);
    return;
  }
  meter_charge(24);
  int64_t rest = (int64_t)number;
  for (int64_t power = 1; power <= rest; power *= 10) text++;
  for (*text = '\0'; rest > 0; rest /= 10) *--text = (char)('0' + rest % 10);
}

#undef lua_number2str
#define lua_number2str number_to_text

/*
 * Interning. From 32 bytes on Lua hashes only a sample of a string, so strings that differ in a few bytes share one chain, and making them
 * takes quadratic time. Shorter ones keep Lua's hash, and with it their order in `pairs`.
 */

#define HASH_BLOCK ((size_t)32)

METERED uint64_t hash_mix(uint64_t state, uint64_t word) {
  state = (state ^ word) * 0x9e3779b97f4a7c15u;
  return state ^ (state >> 32);
}

/* Hashes at least one block, in four independent lanes. The last block may overlap the one before it. */
static inline unsigned int hash_whole(const char *text, size_t len) {
  uint64_t lanes[4] = {len, 1, 2, 3}, words[4], hash = 0;
  for (size_t done = 0; done < len; done += HASH_BLOCK) {
    if (done % METER_PIECE == 0) meter_charge((len - done < METER_PIECE ? len - done : METER_PIECE) / METER_BYTES_PER_STEP);
    __builtin_memcpy(words, text + (len - done < HASH_BLOCK ? len - HASH_BLOCK : done), HASH_BLOCK);
    lanes[0] = hash_mix(lanes[0], words[0]);
    lanes[1] = hash_mix(lanes[1], words[1]);
    lanes[2] = hash_mix(lanes[2], words[2]);
    lanes[3] = hash_mix(lanes[3], words[3]);
  }
  for (int lane = 0; lane < 4; lane++) hash = hash_mix(hash, lanes[lane]);
  return (unsigned int)hash;
}

/* luaS_newlstr with that hash. The allocator neither fails nor collects, and no string is long enough to overflow its size. */
__attribute__((weak)) TString *generation_lua_intern_long(lua_State *L, const char *text, size_t len) {
  stringtable *table = &G(L)->strt;
  unsigned int hash = hash_whole(text, len);
  GCObject **chain = &table->hash[lmod(hash, table->size)];
  for (GCObject *object = *chain; object != NULL; object = object->gch.next) {
    TString *known = rawgco2ts(object);
    if (known->tsv.hash == hash && known->tsv.len == len && memcmp(text, getstr(known), len) == 0) {
      if (isdead(G(L), object)) changewhite(object);
      return known;
    }
  }
  TString *string = (TString *)luaM_malloc(L, sizeof(TString) + len + 1);
  memcpy(string + 1, text, len);
  ((char *)(string + 1))[len] = '\0';
  string->tsv.tt = LUA_TSTRING;
  string->tsv.marked = luaC_white(G(L));
  string->tsv.reserved = 0;
  string->tsv.hash = hash;
  string->tsv.len = len;
  string->tsv.next = *chain;
  *chain = obj2gco(string);
  if (++table->nuse > (lu_int32)table->size) luaS_resize(L, table->size * 2);
  return string;
}

METERED TString *intern(lua_State *L, const char *text, size_t len) {
  return len < HASH_BLOCK ? luaS_newlstr(L, text, len) : generation_lua_intern_long(L, text, len);
}

/* Every file calls `intern` instead of luaS_newlstr, except lstring.c, which defines that function and an empty macro `lstring_c`. */
#define INTERN_ luaS_newlstr
#define INTERN_lstring_c intern
#define INTERN_PASTE(file) INTERN_##file
#define INTERN_IN(file) INTERN_PASTE(file)
#define luaS_newlstr INTERN_IN(lstring_c)

#endif
