-- The event log. KEYS of each function: the home shard's state, the log entries, the topic index.

-- Append entries from the shards' outboxes to the log, each exactly once.
--
-- ARGV  1 the notification channel   2 the notice to publish   3 the number of shards, then each shard's number
--       the number of entries, then for each: its shard's position in that list, its number in the outbox,
--       and the entry in the form that `append_entry` takes
-- Reply for each shard, the outbox number of its last entry that is now in the log.
--
-- A shard's entries start at the head of its outbox, so they follow the entries already relayed without a gap.
-- Several processes may send the same entries concurrently; duplicates are recognised by their number.
local function log(keys, arguments)
  local next_arg = reader(arguments, 3)
  local fields, taken = {}, {}
  for i = 1, tonumber(next_arg()) do
    fields[i] = 'taken:' .. next_arg()
  end
  skip_lost_numbers(keys[1])
  local state = server.call('HMGET', keys[1], 'events', unpack(fields))
  local last = tonumber(state[1] or 0)
  for i = 1, #fields do
    taken[i] = tonumber(state[i + 1] or 0)
  end
  for _ = 1, tonumber(next_arg()) do
    local shard, number, events, data, topics = tonumber(next_arg()), tonumber(next_arg()), next_arg(), next_arg(),
      next_arg()
    if number > taken[shard] then
      taken[shard], last = number, last + events
      append_entry(keys[2], keys[3], last, data, topics)
    end
  end
  local written, reply = {'events', text(last)}, {}
  for i, field in ipairs(fields) do
    reply[i] = text(taken[i])
    written[2 * i + 1], written[2 * i + 2] = field, reply[i]
  end
  server.call('HSET', keys[1], unpack(written))
  server.call('PUBLISH', arguments[1], arguments[2])
  return reply
end

-- Read the first log entries that have any of the given topics.
--
-- ARGV  1 the sequence number to start after   2 the maximum number of entries   3… topics
-- Reply {numbers, entries}
local function read_entries(keys, arguments)
  local matches, seen = {}, {}
  for i = 3, #arguments do
    local topic = arguments[i]
    for _, member in ipairs(server.call('ZRANGE', keys[3], '(' .. topic .. topic_suffix(arguments[1]),
      '(' .. topic .. '\1', 'BYLEX', 'LIMIT', 0, arguments[2])) do
      local number = tonumber(string.sub(member, #topic + 2))
      if not seen[number] then
        seen[number], matches[#matches + 1] = true, number
      end
    end
  end
  table.sort(matches)
  local numbers = {}
  for i = 1, math.min(#matches, tonumber(arguments[2])) do
    numbers[i] = text(matches[i])
  end
  return {numbers, #numbers > 0 and server.call('HMGET', keys[2], unpack(numbers)) or {}}
end

-- Rewrite or delete log entries, and advance the trim position.
--
-- ARGV  1 the expected trim position; nothing is changed if it differs   2 the new trim position
--       then for each entry: its number, its remaining data or '' to delete it, the topics to remove,
--       and the data that it must have now unless it is deleted
local function rewrite_entries(keys, arguments)
  if (server.call('HGET', keys[1], 'trimmed') or '0') ~= arguments[1] then
    return 0
  end
  for i = 3, #arguments, 4 do
    if arguments[i + 1] ~= '' and server.call('HGET', keys[2], arguments[i]) ~= arguments[i + 3] then
      return 0
    end
  end
  for i = 3, #arguments, 4 do
    local number, data, members = arguments[i], arguments[i + 1], cmsgpack.unpack(arguments[i + 2])
    local suffix = topic_suffix(number)
    for index, topic in ipairs(members) do
      members[index] = topic .. suffix
    end
    if data == '' then
      server.call('HDEL', keys[2], number)
      members[#members + 1] = suffix
    else
      server.call('HSET', keys[2], number, data)
    end
    if #members > 0 then
      server.call('ZREM', keys[3], unpack(members))
    end
  end
  server.call('HSET', keys[1], 'trimmed', arguments[2])
  return 1
end

-- Return the number of the last event, or nil if the counters must skip ahead first.
local function last_event(keys)
  return not may_have_lost_numbers(keys[1]) and (server.call('HGET', keys[1], 'events') or '0')
end

-- Advance the counters if writes may have been lost, then return the number of the last event.
local function leap(keys)
  skip_lost_numbers(keys[1])
  return server.call('HGET', keys[1], 'events') or '0'
end

register('last_event', last_event, {'no-writes'})
register('leap', leap, {'allow-oom'})
register('log', log, {'allow-oom'})
register('read_entries', read_entries, {'no-writes'})
register('rewrite_entries', rewrite_entries, {'allow-oom'})
