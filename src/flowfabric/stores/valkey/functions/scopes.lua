-- List the scopes of an index that have rows.
--
-- KEYS  the index
-- ARGV  1 the start and 2 the end of a row range, in ZRANGE syntax   3 the maximum number of scopes
-- Reply the scopes that have rows in the range, in order.
--
-- One lookup per scope, however many rows it has. A row starts with its scope and a zero byte; see keys.py.

local AFTER_SCOPE = '\1'

local function list_scopes(keys, arguments)
  local scopes, start = {}, arguments[1]
  while #scopes < tonumber(arguments[3]) do
    local row = server.call('ZRANGE', keys[1], start, arguments[2], 'BYLEX', 'LIMIT', 0, 1)[1]
    if not row then
      break
    end
    local scope = string.match(row, '^([^%z]*)%z')
    scopes[#scopes + 1] = scope
    start = '[' .. scope .. AFTER_SCOPE
  end
  return scopes
end

register('list_scopes', list_scopes, {'no-writes'})

-- Read one range of several indexes, with no commit in between.
--
-- KEYS  the indexes
-- ARGV  1 the start and 2 the end of a row range, in ZRANGE syntax   3 the maximum number of rows in all
-- Reply the rows of each index.
local function read_snapshot(keys, arguments)
  local results, left = {}, tonumber(arguments[3])
  for i, key in ipairs(keys) do
    results[i] = {}
    if left > 0 and server.call('EXISTS', key) == 1 then
      results[i] = server.call('ZRANGE', key, arguments[1], arguments[2], 'BYLEX', 'LIMIT', 0, left)
      left = left - #results[i]
    end
  end
  return results
end

register('read_snapshot', read_snapshot, {'no-writes'})

-- For each of several ranges, return the matching members of several sorted sets.
--
-- KEYS  the sorted sets
-- ARGV  1 the maximum number of members per set and range   then the start and the end of each range
local function read_ranges(keys, arguments)
  local results = {}
  for i = 1, (#arguments - 1) / 2 do
    results[i] = {}
  end
  for _, key in ipairs(keys) do
    for i = 1, #results * server.call('EXISTS', key) do
      for _, member in ipairs(server.call('ZRANGE', key, arguments[2 * i], arguments[2 * i + 1], 'BYLEX',
        'LIMIT', '0', arguments[1])) do
        table.insert(results[i], member)
      end
    end
  end
  return results
end

register('read_ranges', read_ranges, {'no-writes'})

-- Read records, and those whose keys end with the member of a scope's last row.
--
-- KEYS  the index, then the records
-- ARGV  1 the start and 2 the end of the scope   3 the offset of the member within a row   then the key prefixes
-- Reply {the member or nil, the records}
local function load_with_latest(keys, arguments)
  local row = server.call('ZRANGE', keys[1], arguments[2], arguments[1], 'BYLEX', 'REV', 'LIMIT', 0, 1)[1]
  local member, values = row ~= nil and string.sub(row, tonumber(arguments[3])), {}
  for i = 2, #keys do
    values[i - 1] = server.call('MGET', keys[i])[1]
  end
  for i = 4, member and #arguments or 0 do
    values[#values + 1] = server.call('MGET', arguments[i] .. member)[1]
  end
  return {member, values}
end

register('load_with_latest', load_with_latest, {'no-writes'})
