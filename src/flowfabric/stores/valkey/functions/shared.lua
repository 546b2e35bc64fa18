-- What the functions have in common.
--
-- Payloads are opaque bytes here. The only numbers are instants, places in the log and versions,
-- all below 2^53, up to which Lua counts without loss; `text` writes them without an exponent.

local function text(number)
  return string.format('%.0f', number)
end

local function server_clock_ms()
  local time = server.call('TIME')
  return tonumber(time[1]) * 1000 + math.floor(tonumber(time[2]) / 1000)
end

-- By how much a counter leaps that is ahead of the clock: more than can have been lost.
local LEAP = 16777216
-- How long a server is believed to be what it was, in milliseconds. To be replaced, and to come back
-- without what was written meanwhile, takes it longer.
local HISTORY_MS = 200

local history, was_promoted, history_read_ms = nil, false, 0

-- The name of the line of writes that this server continues: another one after every failover and
-- restart, so whenever it may lack writes that were acknowledged. And whether it was a replica once.
local function current_history()
  local now = server_clock_ms()
  if not history or math.abs(now - history_read_ms) >= HISTORY_MS then
    local told = server.call('INFO', 'replication')
    history = string.match(told, 'master_replid:(%w+)')
    was_promoted = string.match(told, 'master_replid2:0+%s') == nil
    history_read_ms = now
  end
  return history, was_promoted
end

-- Whether the counters of a shard belong to another history than this server's, and that history.
-- Without a history nothing was counted here yet, unless all of it was lost in a failover.
local function may_have_lost_numbers(state)
  local current, promoted = current_history()
  local known = server.call('HGET', state, 'history')
  return known ~= current and (known ~= false or promoted), current, known
end

-- Note the places of the log that a leap skips, as 'after:upto' pairs, and forget those that were trimmed.
local function note_skipped_events(state, after, upto)
  local stored = server.call('HMGET', state, 'skipped', 'trimmed')
  local gaps, start = {}, text(after)
  for first, last in string.gmatch(stored[1] or '', '(%d+):(%d+)') do
    if last == start then
      start = first
    elseif tonumber(last) > tonumber(stored[2] or 0) then
      gaps[#gaps + 1] = first .. ':' .. last
    end
  end
  gaps[#gaps + 1] = start .. ':' .. text(upto)
  server.call('HSET', state, 'skipped', table.concat(gaps, ' '))
end

-- Let the counters of a shard leap if this server may have lost writes, before they are read to be
-- counted on. Numbers that were lost here may be known elsewhere, as versions of records, as places
-- in the log, as what was taken from the outbox, and must not come to stand for something else.
--
-- They leap to the clock in microseconds, which is ahead of every number that was given out, also of
-- an earlier leap that was lost.
local function skip_lost_numbers(state)
  local may_have_lost, current, known = may_have_lost_numbers(state)
  if may_have_lost then
    for _, counter in ipairs({'commits', 'events', 'put_out'}) do
      local before, target = tonumber(server.call('HGET', state, counter) or 0), server_clock_ms() * 1000
      if target <= before then
        target = before + LEAP
      end
      server.call('HSET', state, counter, text(target))
      if counter == 'events' then
        note_skipped_events(state, before, target)
      end
    end
  end
  if known ~= current then
    server.call('HSET', state, 'history', current)
  end
end

-- Hands out the values of a list one after another, or so many at once.
local function reader(values, first)
  local place = first - 1
  return function(count)
    if count then
      place = place + count
      return unpack(values, place - count + 1, place)
    end
    place = place + 1
    return values[place]
  end
end

-- How many values go into one call of a command. Lua hands on a few thousand at most.
local VALUES_MAX = 1000

-- What follows a topic in its member for an entry. By itself it is the member of the topic that all have.
local function topic_suffix(number)
  return '\0' .. string.format('%016.0f', number)
end

-- Add an entry to the log, under the number of its last event. Its topics are a list in msgpack.
local function append_entry(log, index, number, data, topics)
  local suffix = topic_suffix(number)
  local members = {'0', suffix}
  for place, topic in ipairs(cmsgpack.unpack(topics)) do
    members[2 * place + 1], members[2 * place + 2] = '0', topic .. suffix
  end
  server.call('HSET', log, text(number), data)
  server.call('ZADD', index, unpack(members))
end
