-- The upgrade steps from earlier formats; see upgrade.py. Each is idempotent and safe to run concurrently.

-- Move a shard's state, and leave a value of another type at the old key so that older versions fail.
--
-- KEYS  the current state key, the state key of an earlier layout
local function move_state(keys)
  local fields = server.pcall('HGETALL', keys[2])
  if fields.err and not string.find(fields.err, 'WRONGTYPE') then  -- WRONGTYPE: already moved
    return fields
  elseif #fields > 0 then
    server.call('HSET', keys[1], unpack(fields))
  end
  return server.call('SET', keys[2], 'this store needs a newer FlowFabric')
end

-- Move a shard's format 2 state. The old key stays a hash with the new layout number, so format 2 versions
-- refuse to open the store. Its counters become text, so a running format 2 process fails before it writes.
--
-- KEYS  the current state key, the format 2 state key   ARGV  the new layout number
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

-- Convert the first events of a family's stream to log entries.
--
-- KEYS  the log entries, the topic index, the family's stream, then the old sets that listed these events
-- ARGV  for each event: its number, its data, its topics
local function move_events(keys, arguments)
  for i = 1, #arguments, 3 do
    if server.call('XDEL', keys[3], arguments[i] .. '-0') == 1 then
      append_entry(keys[1], keys[2], tonumber(arguments[i]), arguments[i + 1], arguments[i + 2])
    end
  end
  return server.call('UNLINK', unpack(keys, server.call('XLEN', keys[3]) == 0 and 3 or 4))
end

-- Move the first rows of a range to another index, keeping only the lowest row of each member.
--
-- KEYS  the source index, the target index, a hash of each member's lowest row so far
-- ARGV  1 the start and 2 the end of the range   3 the number of rows   4 the offset of the member within a row
local function move_rows(keys, arguments)
  local call = server.call
  local rows = call('ZRANGE', keys[1], arguments[1], arguments[2], 'BYLEX', 'LIMIT', 0, arguments[3])
  for _, row in ipairs(rows) do
    local member = string.sub(row, tonumber(arguments[4]))
    local other, kept = call('HGET', keys[3], member), row
    call('ZADD', keys[2], 0, row)
    if other and other ~= row then  -- compare ranks: Lua's string order depends on the locale
      kept = call('ZRANK', keys[2], other) < call('ZRANK', keys[2], row) and other or row
      call('ZREM', keys[2], kept == row and other or row)
    end
    call('HSET', keys[3], member, kept)
    call('ZREM', keys[1], row)
  end
  return #rows
end

-- Set the layout number. This is a function because a server that is out of memory rejects ordinary writes,
-- and then no process could open the store to free memory.
--
-- KEYS  the shard's state   ARGV  the layout number
local function set_layout(keys, arguments)
  return server.call('HSET', keys[1], 'layout', arguments[1])
end

register('set_layout', set_layout, {'allow-oom'})
register('move_state', move_state, {'allow-oom'})
register('retire_state', retire_state, {'allow-oom'})
register('move_events', move_events, {'allow-oom'})
register('move_rows', move_rows, {'allow-oom'})
