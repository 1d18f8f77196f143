-- Builds the sandbox in which scripts run, once per Lua state. As in Redis, a script cannot reach the outside or change anything
-- for the next script. A read-only table is an empty proxy in front of the real one.
--
-- The arguments are the Rust libraries, functions that unwrap their errors, detect bytecode and inspect the stack, the `redis` table
-- for loading a function library, and functions that report a use of the garbage collector, detect an aborted script, and
-- check the time limit before a coroutine is created.
local libraries, revealed, is_compiled, getinfo, loading_redis, note_gc_change, is_ending, before_coroutine = ...

local type, rawget, next, select, tostring = type, rawget, next, select, tostring
local error = error
local real_pcall, real_xpcall, real_setmetatable, real_getmetatable = pcall, xpcall, setmetatable, getmetatable
local real_rawset, real_next, real_rawget, real_setfenv = rawset, next, rawget, setfenv
local real_loadstring, real_load = loadstring, load
local real_resume = coroutine.resume

local READONLY = 'Attempt to modify a readonly table'
local behind = {}

local function refuse()
  error(READONLY, 2)
end

local function protected(real, missing)
  local front = {}
  behind[front] = real
  local shown = {}
  behind[shown] = { __index = missing or function() end }
  real_setmetatable(shown, { __index = behind[shown], __newindex = refuse, __metatable = shown })
  real_setmetatable(front, { __index = real, __newindex = refuse, __metatable = shown })
  return front
end

local absent = {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
}
local globals = {}
local environment = protected(globals, function() end)
real_setmetatable(globals, absent)

-- Errors of the libraries come as something that a script cannot look into.
local function first_revealed(ok, value, ...)
  if not ok then
    if type(value) == 'userdata' then value = revealed(value) end
    if type(value) == 'table' then
      local text = rawget(value, 'err')
      if type(text) == 'string' or type(text) == 'number' then value = text end
    end
    return false, value
  end
  return true, value, ...
end

local function only_revealed(ok, value, ...)
  if not ok and type(value) == 'userdata' then value = revealed(value) end
  return ok, value, ...
end

function globals.pcall(...)
  return first_revealed(real_pcall(...))
end

function globals.xpcall(run, handle)
  return real_xpcall(run, function(value)
    -- The handler of an error from the hook runs with hooks disabled, so nothing could stop it.
    if is_ending() then return value end
    if type(value) == 'userdata' then value = revealed(value) end
    return handle(value)
  end)
end

function globals.rawset(t, key, value)
  if behind[t] then error(READONLY, 0) end
  return real_rawset(t, key, value)
end

function globals.rawget(t, key)
  return real_rawget(behind[t] or t, key)
end

function globals.setmetatable(t, metatable)
  if behind[t] then error(READONLY, 0) end
  return real_setmetatable(t, metatable)
end

function globals.next(t, key)
  return real_next(behind[t] or t, key)
end

local function next_of(front, key)
  return real_next(behind[front], key)
end

local real_pairs = pairs
function globals.pairs(t)
  if behind[t] then return next_of, t, nil end
  return real_pairs(t)
end

-- Lua 5.1 counts these in an int, which overflows, and then writes where its stack is not (CVE-2025-46817).
local unpack, number_of = unpack, tonumber
local INT_MAX, UNPACKED_MAX = 2147483647, 8000
local function is_int(number)
  return number >= -INT_MAX and number <= INT_MAX
end
function globals.unpack(list, ...)
  local first, last = ...
  local from, to = number_of(first or 1), number_of(last or (type(list) == 'table' and #list or 0))
  if from and to and not (is_int(from) and is_int(to) and to - from < UNPACKED_MAX) then
    error('too many results to unpack', 2)
  end
  -- Lua has room for 8000 with what it is given.
  return unpack(list, ...)
end

-- A piece of code's name is not kept from the collector while Lua 5.1 reads the code (CVE-2025-49844), so it is kept here: as Lua reads
-- it, up to a zero.
behind['@user_script'], behind['@user_function'] = {}, {}
local real_match = string.match
local function name_of(text)
  return type(text) == 'string' and real_match(text, '^[^%z]*') or text
end

local function placed(run, why)
  if run then real_setfenv(run, environment) end
  return run, why
end

function globals.loadstring(text, name)
  if is_compiled(text) then return nil, 'binary code is not run' end
  local kept = name_of(name or text)
  local run, why = real_loadstring(text, kept)
  return placed(run, why, kept)
end

function globals.load(give, name)
  if type(give) ~= 'function' then return placed(real_load(give, name)) end
  local kept = name_of(name or '=(load)')
  local is_first = true
  local run, why = real_load(function()
    local piece = give()
    if is_first and is_compiled(piece) then return nil end
    is_first = false
    return piece
  end, kept)
  return placed(run, why, kept)
end

local collectgarbage = collectgarbage
function globals.collectgarbage(...)
  note_gc_change()
  return collectgarbage(...)
end

for _, name in ipairs { 'assert', 'error', 'gcinfo', 'getmetatable', 'ipairs', 'rawequal', 'select', 'tonumber',
  'tostring', 'type', '_VERSION' } do
  globals[name] = _G[name]
end

local function copy(from)
  local to = {}
  for key, value in real_pairs(from) do to[key] = value end
  return to
end

local function library(name, real)
  globals[name] = protected(real)
end

local coroutines = copy(coroutine)
function coroutines.resume(...)
  return only_revealed(real_resume(...))
end
-- Each coroutine counts its instructions from zero, so a tree of short ones would never reach the hook.
local create, wrap = coroutine.create, coroutine.wrap
function coroutines.create(...)
  before_coroutine()
  return create(...)
end
function coroutines.wrap(...)
  before_coroutine()
  return wrap(...)
end
library('coroutine', coroutines)
library('math', copy(math))
local real = copy(string)
library('string', copy(string))

-- The hook cannot interrupt Lua while it sorts or moves elements, unless it calls a Lua function.
local SORTED_AT_ONCE_MAX, MOVED_MAX = 4096, 1000000
local tables = copy(table)
local real_sort, real_insert, remove, gcinfo = table.sort, table.insert, table.remove, gcinfo
local function is_less(one, other) return one < other end

function tables.sort(list, before, ...)
  if type(list) == 'table' and #list > SORTED_AT_ONCE_MAX then
    local given = before
    if given == nil then
      before = is_less
    elseif type(given) == 'function' then
      before = function(one, other) return given(one, other) end
    end
  end
  return real_sort(list, before, ...)
end

-- Lua moves every index from the position to the length, even the empty ones, and a sparse table of 30 elements can have a
-- length of a billion. A kilobyte holds at most 64 real elements.
local function check_position(name, list, position)
  local at = number_of(position)
  if not at or type(list) ~= 'table' then return end
  local moved = #list - at
  if not is_int(at) or (moved > MOVED_MAX and moved > gcinfo() * 64) then
    error("bad argument #2 to '" .. name .. "' (position out of bounds)", 3)
  end
end

function tables.insert(list, ...)
  -- This function ignores metatables, so it could add to a proxy.
  if behind[list] then error(READONLY, 0) end
  if select('#', ...) == 2 then check_position('insert', list, (...)) end
  return real_insert(list, ...)
end

function tables.remove(list, position)
  if position then check_position('remove', list, position) end
  return remove(list, position)
end
library('table', tables)
for name, real in real_pairs(libraries) do library(name, real) end
-- Valkey's name for it.
globals.server = globals.redis
globals._G = environment

local of_strings = real_getmetatable('')
of_strings.__index = globals.string
of_strings.__metatable = protected({ __index = globals.string })

-- As Redis's __redis__err__handler, for a stack with other functions in it.
local function handle(value)
  local level = 2
  local info = getinfo(level)
  while info and (info.what == 'C' or info.source == '=dcache' or info.source == '=(tail call)') do
    level = level + 1
    info = getinfo(level)
  end
  if type(value) == 'userdata' then value = revealed(value) end
  if type(value) == 'string' then
    -- What a function of these raised for its caller, whose place is lost where it was called last of all (`return f()`).
    local place = info and real.sub(info.source, 2) .. ':' .. info.currentline .. ': ' or ''
    value = real.gsub(value, '^dcache:%d+: ', place, 1)
  end
  if type(value) ~= 'table' then value = { err = 'ERR ' .. tostring(value) } end
  if info then
    value.source = info.source
    value.line = info.currentline
  end
  return value
end

local function run(script, keys, arguments)
  globals.KEYS = keys
  globals.ARGV = arguments
  local ok, value = real_xpcall(script, handle)
  globals.KEYS, globals.ARGV = nil, nil
  return ok, value
end

-- What functions see: the same as scripts, but while their library loads only what registers them.
local loading = protected(real_setmetatable(loading_redis, absent))
local loading_globals = real_setmetatable({ redis = loading, server = loading }, absent)
local places = { __index = globals, __newindex = refuse, __metatable = protected({}) }
local library_environment = real_setmetatable({}, places)
behind[library_environment] = globals

local function load_library(chunk)
  places.__index = loading_globals
  local ok, value = real_xpcall(chunk, handle)
  places.__index = globals
  return ok, value
end

local function run_function(registered, keys, arguments)
  local ok, value = real_xpcall(function()
    local value = registered(keys, arguments)
    return value
  end, handle)
  return ok, value
end

return environment, run, library_environment, load_library, run_function, handle
