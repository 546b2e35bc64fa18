-- The event log. KEYS of each function: the home shard's state, the entries, their topics.

-- Put entries from the outboxes of shards into the log, each of them once.
--
-- ARGV  1 the channel to tell of them   2 what to tell   3 how many shards they are of, then their numbers
--       how many entries, then for each: the position of its shard among these, its number in the outbox,
--       and the entry as `append_entry` takes it
-- Reply for each of the shards the number of the last of its entries that is in the log now.
--
-- The entries of a shard come from the beginning of its outbox, so there are no gaps between them and what
-- was taken before. Several processes may send the same at once: what was taken is known by its number.
local function log(keys, arguments)
  local take = reader(arguments, 3)
  local fields, taken = {}, {}
  for place = 1, tonumber(take()) do
    fields[place] = 'taken:' .. take()
  end
  skip_lost_numbers(keys[1])
  local state = server.call('HMGET', keys[1], 'events', unpack(fields))
  local last = tonumber(state[1] or 0)
  for place = 1, #fields do
    taken[place] = tonumber(state[place + 1] or 0)
  end
  for _ = 1, tonumber(take()) do
    local place, number, events, data, topics = tonumber(take()), tonumber(take()), take(), take(), take()
    if number > taken[place] then
      taken[place], last = number, last + events
      append_entry(keys[2], keys[3], last, data, topics)
    end
  end
  local written, reply = {'events', text(last)}, {}
  for place, field in ipairs(fields) do
    reply[place] = text(taken[place])
    written[2 * place + 1], written[2 * place + 2] = field, reply[place]
  end
  server.call('HSET', keys[1], unpack(written))
  server.call('PUBLISH', arguments[1], arguments[2])
  return reply
end

-- ARGV  1 the number to read behind   2 how many entries   3… topics
-- Reply {numbers, entries}
local function read_entries(keys, arguments)
  local found, seen = {}, {}
  for place = 3, #arguments do
    local topic = arguments[place]
    for _, member in ipairs(server.call('ZRANGE', keys[3], '(' .. topic .. topic_suffix(arguments[1]),
      '(' .. topic .. '\1', 'BYLEX', 'LIMIT', 0, arguments[2])) do
      local number = tonumber(string.sub(member, #topic + 2))
      if not seen[number] then
        seen[number], found[#found + 1] = true, number
      end
    end
  end
  table.sort(found)
  local numbers = {}
  for place = 1, math.min(#found, tonumber(arguments[2])) do
    numbers[place] = text(found[place])
  end
  return {numbers, #numbers > 0 and server.call('HMGET', keys[2], unpack(numbers)) or {}}
end

-- ARGV  1 up to where the log has to be trimmed for anything to happen   2 up to where it is afterwards
--       then for each entry: its number, what is left of it or '', the topics that it loses
local function rewrite_entries(keys, arguments)
  if (server.call('HGET', keys[1], 'trimmed') or '0') ~= arguments[1] then
    return 0
  end
  for place = 3, #arguments, 3 do
    local number, data, members = arguments[place], arguments[place + 1], cmsgpack.unpack(arguments[place + 2])
    local suffix = topic_suffix(number)
    for index, topic in ipairs(members) do
      members[index] = topic .. suffix
    end
    if data == '' then
      server.call('HDEL', keys[2], number)
      members[#members + 1] = suffix
    elseif server.call('HEXISTS', keys[2], number) == 1 then
      server.call('HSET', keys[2], number, data)
    end
    if #members > 0 then
      server.call('ZREM', keys[3], unpack(members))
    end
  end
  server.call('HSET', keys[1], 'trimmed', arguments[2])
  return 1
end

-- Reply the number of the last event, or nothing if the counters have to leap first.
local function last_event(keys)
  return not may_have_lost_numbers(keys[1]) and (server.call('HGET', keys[1], 'events') or '0')
end

-- The same after the leap.
local function leap(keys)
  skip_lost_numbers(keys[1])
  return server.call('HGET', keys[1], 'events') or '0'
end

register('last_event', last_event, {'no-writes'})
register('leap', leap, {'allow-oom'})
register('log', log, {'allow-oom'})
register('read_entries', read_entries, {'no-writes'})
register('rewrite_entries', rewrite_entries, {'allow-oom'})
