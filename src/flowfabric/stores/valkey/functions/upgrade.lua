-- The steps from format 1 to format 2; see upgrade.py. Each may be repeated, and by several at once.

-- Move the state of a shard, and leave something of another type in its place.
--
-- KEYS  the state, the state of format 1
local function move_state(keys)
  local fields = server.pcall('HGETALL', keys[2])
  if fields.err and not string.find(fields.err, 'WRONGTYPE') then  -- which says that it was moved before
    return fields
  elseif #fields > 0 then
    server.call('HSET', keys[1], unpack(fields))
  end
  return server.call('SET', keys[2], 'this store needs a newer FlowFabric')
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

-- A function, because a full server refuses a plain write: then no program could open the store to free memory.
--
-- KEYS  the state   ARGV  the layout
local function set_layout(keys, arguments)
  return server.call('HSET', keys[1], 'layout', arguments[1])
end

register('set_layout', set_layout, {'allow-oom'})
register('move_state', move_state, {'allow-oom'})
register('move_events', move_events, {'allow-oom'})
