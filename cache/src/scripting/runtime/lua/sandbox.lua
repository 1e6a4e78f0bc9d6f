-- Builds the environment of scripts. `mod.rs` lists what it must guarantee.
--
-- This chunk runs with Lua's real globals, which no script can reach. `native` holds the parts written in Rust.

local native = ...
local error, next, pcall, select, tonumber, type = error, next, pcall, select, tonumber, type
local check_stop, caught = native.check_stop, native.caught

local function extend(target, source)
  for name, value in next, source do target[name] = value end
  return target
end

-- A read-only table is an empty proxy. This maps each proxy to what it shows.
local contents = {}

local function reject_write() error("Attempt to modify a readonly table") end

local function proxy(shown, metatable)
  local empty = setmetatable({}, { __index = shown, __newindex = reject_write, __metatable = metatable or false })
  contents[empty] = shown
  return empty
end

local function strict(shown)
  return setmetatable(shown, {
    __index = function(_, name)
      error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end,
  })
end

local globals = {
  _VERSION = _VERSION, assert = assert, error = error, gcinfo = gcinfo, getmetatable = getmetatable, ipairs = ipairs,
  rawequal = rawequal, select = select, tonumber = tonumber, tostring = tostring, type = type,
}
local environment = proxy(strict(globals), proxy({ __index = proxy(globals) }))
globals._G = environment

-- These functions ignore metatables, so they must know about proxies.

local function next_shown(t, key) return next(contents[t] or t, key) end
globals.next = next_shown

function globals.pairs(t)
  if contents[t] then return next_shown, t, nil end
  return pairs(t)
end

function globals.rawget(t, key) return rawget(contents[t] or t, key) end

function globals.rawset(t, key, value)
  if contents[t] then reject_write() end
  return rawset(t, key, value)
end

function globals.setmetatable(t, ...)
  if contents[t] then reject_write() end
  return setmetatable(t, ...)
end

-- C code computes with these indexes in 32 bits, and cannot be stopped while it loops over them.

local function is_huge(index)
  index = tonumber(index)
  return index and not (index > -2^24 and index < 2^24)
end

local insert, remove, rep = table.insert, table.remove, string.rep

function table.insert(t, ...)
  if contents[t] then reject_write() end
  if select("#", ...) > 1 and (is_huge((...)) or is_huge(#t)) then error("position out of bounds") end
  return insert(t, ...)
end

function table.remove(t, position)
  if position and is_huge(#t) then error("position out of bounds") end
  return remove(t, position)
end

function string.rep(text, count) return text == "" and text or rep(text, count) end

function globals.unpack(t, first, last)
  if is_huge(first) or is_huge(last or type(t) == "table" and #t) then error("too many results to unpack") end
  -- Arguments count towards the limit of 8000 results.
  if first == nil and last == nil then return unpack(t) end
  return unpack(t, first, last)
end

-- The hook counts only the instructions of Lua code, so C code must call some in each step of a long loop.

local foreach, foreachi, sort = table.foreach, table.foreachi, table.sort

local function through_lua(callback)
  if type(callback) ~= "function" then return callback end
  return function(a, b) return (callback(a, b)) end
end

local function is_less(a, b) return a < b end

function table.foreach(t, visit) return foreach(t, through_lua(visit)) end

function table.foreachi(t, visit) return foreachi(t, through_lua(visit)) end

function table.sort(t, order) return sort(t, order == nil and is_less or through_lua(order)) end

-- These functions may parse each argument as a number, and thousands of arguments can be the same long string.

local char, format, max, min = string.char, string.format, math.max, math.min

local function check_arguments(...)
  local values, bytes = { ... }, 0
  for i = 1, select("#", ...) do
    if type(values[i]) == "string" then bytes = bytes + #values[i] end
  end
  if bytes > 2^28 then error("the arguments exceed 256 MiB") end
end

function string.char(...)
  if select("#", ...) > 8 then check_arguments(...) end
  return char(...)
end

function string.format(...)
  if select("#", ...) > 8 then check_arguments(...) end
  return format(...)
end

function math.max(...)
  if select("#", ...) > 8 then check_arguments(...) end
  return max(...)
end

function math.min(...)
  if select("#", ...) > 8 then check_arguments(...) end
  return min(...)
end

-- The collector's settings would outlast the script.
function globals.collectgarbage(option)
  if option == nil or option == "collect" or option == "count" or option == "step" then
    return collectgarbage(option)
  end
  return 0
end

-- Whatever catches an error passes it to `caught`, which raises it again if the script must stop.

local function checked(ok, ...)
  if ok then return ok, ... end
  return false, caught((...))
end

local function with_text(ok, ...)
  if ok then return ok, ... end
  local problem = caught((...))
  return false, type(problem) == "table" and type(problem.err) == "string" and problem.err or problem
end

local function raised(ok, ...)
  if ok then return ... end
  error((...), 0)
end

function globals.pcall(...) return with_text(pcall(...)) end

-- Lua calls the handler with the hook turned off if the hook has raised the error.
function globals.xpcall(body, handler)
  return checked(xpcall(body, function(problem)
    if pcall(check_stop) then return handler(caught(problem)) end
  end))
end

-- Each coroutine counts instructions from zero, so short ones never reach the hook.
local resume = coroutine.resume
function coroutine.resume(...)
  native.before_resume()
  return checked(resume(...))
end

function coroutine.wrap(body)
  local thread = coroutine.create(body)
  return function(...) return raised(coroutine.resume(thread, ...)) end
end

function globals.loadstring(source, name) return native.compile(source, name or source, environment) end

-- No Lua code may run while the parser does, so the source is read first.
function globals.load(read, name)
  local pieces = {}
  for piece in read do
    if piece == "" then break end
    pieces[#pieces + 1] = piece
  end
  return native.compile(table.concat(pieces), name or "=(load)", environment)
end

function string.gmatch(text, pattern)
  local position = 0
  local function advance(after, ...)
    position = after or position
    return ...
  end
  return function() return advance(native.next_match(text, pattern, position)) end
end
string.gfind = string.gmatch

local redis_common = {
  log = native.redis.log, LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REDIS_VERSION = "7.4.0", REDIS_VERSION_NUM = 0x070400,
}

globals.redis = proxy(extend(extend(native.redis, redis_common), {
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  -- What Redis 7.0 does outside its debugger.
  breakpoint = function() return false end, debug = function() end, replicate_commands = function() return true end,
}))
globals.cjson = proxy(extend(native.cjson, { null = native.null }))
globals.math, globals.string = proxy(extend(math, native.math)), proxy(extend(string, native.string))
globals.bit, globals.cmsgpack, globals.struct = proxy(native.bit), proxy(native.cmsgpack), proxy(native.struct)
globals.coroutine, globals.os, globals.table = proxy(coroutine), proxy(native.os), proxy(table)
getmetatable("").__metatable = proxy({ __index = globals.string })

local library_globals = strict({
  redis = proxy(strict(extend({ register_function = native.register_function }, redis_common))),
})

local function run(body, keys, args, kind)
  if kind == "function" then return xpcall(function() return (body(keys, args)) end, native.describe) end
  globals.KEYS, globals.ARGV = keys, args
  local ok, result = xpcall(body, native.describe)
  globals.KEYS, globals.ARGV = nil, nil
  return ok, result
end

return environment, run, globals, library_globals
