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

-- The members of several ordered sets, for each of some ranges.
--
-- KEYS  the sets
-- ARGV  1 how many members of each set at most   then the beginning and the end of each range
local function read_ranges(keys, arguments)
  local found = {}
  for at = 1, (#arguments - 1) / 2 do
    found[at] = {}
  end
  for _, key in ipairs(keys) do
    for at = 1, #found * server.call('EXISTS', key) do
      for _, member in ipairs(server.call('ZRANGE', key, arguments[2 * at], arguments[2 * at + 1], 'BYLEX',
        'LIMIT', '0', arguments[1])) do
        table.insert(found[at], member)
      end
    end
  end
  return found
end

register('read_ranges', read_ranges, {'no-writes'})
