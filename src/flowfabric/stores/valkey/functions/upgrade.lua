-- The steps from earlier formats to this one; see upgrade.py. Each may be repeated, and by several at once.

-- Move the state of a shard, and leave something of another type in its place.
--
-- KEYS  the state, the state of an earlier layout
local function move_state(keys)
  local fields = server.pcall('HGETALL', keys[2])
  if fields.err and not string.find(fields.err, 'WRONGTYPE') then  -- which says that it was moved before
    return fields
  elseif #fields > 0 then
    server.call('HSET', keys[1], unpack(fields))
  end
  return server.call('SET', keys[2], 'this store needs a newer FlowFabric')
end

-- The same for the state of format 2. It stays a hash with the new layout, by which programs of that format
-- refuse to open the store. Its counters become text, so one that still runs fails before it writes.
--
-- KEYS  the state, the state of format 2   ARGV  the layout
local function retire_state(keys, arguments)
  local retired = 'this store needs a newer FlowFabric'
  if server.call('HGET', keys[2], 'commits') == retired then
    return 0
  end
  local fields = server.call('HGETALL', keys[2])
  if #fields > 0 then
    server.call('HSET', keys[1], unpack(fields))
  end
  return server.call('HSET', keys[2], 'layout', arguments[1], 'commits', retired, 'events', retired,
    'trimmed', retired)
end

-- Make entries of the first events of a family.
--
-- KEYS  the entries, their topics, the family's stream, then sets that listed these events
-- ARGV  for each event: its number, the event, its topics
local function move_events(keys, arguments)
  for place = 1, #arguments, 3 do
    if server.call('XDEL', keys[3], arguments[place] .. '-0') == 1 then
      append_entry(keys[1], keys[2], tonumber(arguments[place]), arguments[place + 1], arguments[place + 2])
    end
  end
  return server.call('UNLINK', unpack(keys, server.call('XLEN', keys[3]) == 0 and 3 or 4))
end

-- Move the first rows of a range to another index, where each member keeps only its lowest one.
--
-- KEYS  the two indexes, and a hash of the rows that members have got so far
-- ARGV  1 the beginning and 2 the end of the range   3 how many rows   4 where in a row the member begins
local function move_rows(keys, arguments)
  local call = server.call
  local rows = call('ZRANGE', keys[1], arguments[1], arguments[2], 'BYLEX', 'LIMIT', 0, arguments[3])
  for _, row in ipairs(rows) do
    local member = string.sub(row, tonumber(arguments[4]))
    local other, kept = call('HGET', keys[3], member), row
    call('ZADD', keys[2], 0, row)
    if other and other ~= row then  -- by rank, since Lua compares texts by the server's locale
      kept = call('ZRANK', keys[2], other) < call('ZRANK', keys[2], row) and other or row
      call('ZREM', keys[2], kept == row and other or row)
    end
    call('HSET', keys[3], member, kept)
    call('ZREM', keys[1], row)
  end
  return #rows
end

-- A function, because a full server refuses a plain write: then no program could open the store to free memory.
--
-- KEYS  the state   ARGV  the layout
local function set_layout(keys, arguments)
  return server.call('HSET', keys[1], 'layout', arguments[1])
end

register('set_layout', set_layout, {'allow-oom'})
register('move_state', move_state, {'allow-oom'})
register('retire_state', retire_state, {'allow-oom'})
register('move_events', move_events, {'allow-oom'})
register('move_rows', move_rows, {'allow-oom'})
