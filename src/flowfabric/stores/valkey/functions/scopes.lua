-- List the scopes of an index that have rows.
--
-- KEYS  the index
-- ARGV  1 the beginning and 2 the end of a range of rows, as ZRANGE takes them   3 how many scopes at most
-- Reply the scopes that have rows in the range, in order.
--
-- One look for each scope, however many rows it has. A row begins with its scope and a zero byte: see keys.py.

local BEHIND_SCOPE = '\1'

local function list_scopes(keys, arguments)
  local scopes, start = {}, arguments[1]
  while #scopes < tonumber(arguments[3]) do
    local row = server.call('ZRANGE', keys[1], start, arguments[2], 'BYLEX', 'LIMIT', 0, 1)[1]
    if not row then
      break
    end
    local scope = string.match(row, '^([^%z]*)%z')
    scopes[#scopes + 1] = scope
    start = '[' .. scope .. BEHIND_SCOPE
  end
  return scopes
end

register('list_scopes', list_scopes, {'no-writes'})

-- The same range of several ordered sets.
--
-- KEYS  the sets
-- ARGV  1 the beginning and 2 the end of the range   3 how many members of each set at most
local function read_ranges(keys, arguments)
  local found = {}
  for _, key in ipairs(keys) do
    for _, member in ipairs(server.call('ZRANGE', key, arguments[1], arguments[2], 'BYLEX', 'LIMIT', '0',
      arguments[3])) do
      found[#found + 1] = member
    end
  end
  return found
end

register('read_ranges', read_ranges, {'no-writes'})
