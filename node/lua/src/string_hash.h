/*
 * Replaces Lua's function for interning strings with one that hashes every byte.
 *
 * Stock Lua 5.1 samples at most 32 bytes. Values of equal length that differ only elsewhere, such as the jobs of a
 * queue, all collide, and reading them takes quadratic time. The hash is otherwise unchanged, so `pairs` visits a table
 * in the same order as in Redis.
 *
 * lua.h includes this file as LUA_USER_H in every source file. It has an effect only in lstring.c.
 */
#ifdef lstring_c

/* lua.h declares these only after this header, but lstate.h needs them. */
typedef LUA_NUMBER lua_Number;
typedef struct lua_Debug lua_Debug;
typedef void (*lua_Hook)(lua_State *L, lua_Debug *ar);

#include "lgc.h"
#include "lstate.h"
#include "lstring.h"

static TString *newlstr(lua_State *L, const char *str, size_t l, unsigned int h);

TString *luaS_newlstr(lua_State *L, const char *bytes, size_t length) {
  unsigned int hash = (unsigned int)length;
  for (size_t index = length; index > 0; index--) {
    hash ^= (hash << 5) + (hash >> 2) + (unsigned char)bytes[index - 1];
  }

  global_State *state = G(L);
  for (GCObject *object = state->strt.hash[lmod(hash, state->strt.size)]; object; object = object->gch.next) {
    TString *string = rawgco2ts(object);
    if (string->tsv.hash != hash || string->tsv.len != length || memcmp(bytes, getstr(string), length) != 0) {
      continue;
    }

    /* The collector may have found it unreachable, but has not freed it yet. */
    if (isdead(state, object)) {
      changewhite(object);
    }
    return string;
  }

  return newlstr(L, bytes, length, hash);
}

/* Renames the stock function, which follows in lstring.c and is never called. */
#define luaS_newlstr luaS_newlstr_sampled

#endif
