-- Helpers shared by all functions.
--
-- Payloads are opaque bytes here. The only numbers are times, event numbers and versions. All are below 2^53,
-- so Lua represents them exactly; `text` formats them without an exponent.

local function text(number)
  return string.format('%.0f', number)
end

local function server_clock_ms()
  local time = server.call('TIME')
  return tonumber(time[1]) * 1000 + math.floor(tonumber(time[2]) / 1000)
end

-- How far a counter skips if it is already ahead of the clock. It exceeds the number of writes that can be lost.
local LEAP = 16777216
-- How long the server's replication id is cached, in milliseconds. It takes longer than this for a server
-- to be replaced and come back without the intervening writes.
local HISTORY_MS = 200

local history, was_promoted, history_read_ms = nil, false, 0

-- Return the server's replication id (its "history"), and whether it was promoted from a replica. The id
-- changes after every failover and restart, that is, whenever acknowledged writes may have been lost.
local function current_history()
  local now = server_clock_ms()
  if not history or math.abs(now - history_read_ms) >= HISTORY_MS then
    local info = server.call('INFO', 'replication')
    history = string.match(info, 'master_replid:(%w+)')
    was_promoted = string.match(info, 'master_replid2:0+%s') == nil
    history_read_ms = now
  end
  return history, was_promoted
end

-- Return whether a shard's counters belong to another replication id, then the current and the stored id.
-- No stored id means a new shard, unless the server was promoted and may have lost the whole shard.
local function may_have_lost_numbers(state)
  local current, promoted = current_history()
  local known = server.call('HGET', state, 'history')
  return known ~= current and (known ~= false or promoted), current, known
end

-- Record a skipped range of event numbers as an 'after:upto' pair, and drop the ranges that were trimmed.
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

-- Advance a shard's counters if this server may have lost writes. Call this before incrementing them.
-- Lost numbers may still be in use elsewhere, as record versions, log cursors or relayed outbox positions,
-- so they must not be reused.
--
-- The counters skip to the clock in microseconds, which is ahead of every number issued so far, even after
-- an earlier skip that was itself lost.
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
    server.call('HINCRBY', state, 'histories', 1)
  end
end

local era_history, era_base

-- Return a shard's era, given the number of histories that it has had. The base is kept only in memory, because
-- loading a snapshot reloads this library but may keep the replication id.
local function current_era(histories)
  if era_history ~= history then
    era_history, era_base = history, server_clock_ms() * 1000 + tonumber(string.sub(history, 1, 7), 16)
  end
  return era_base + histories
end

-- Return a function that yields the list's next value, or its next `count` values, on each call.
local function reader(values, first)
  local i = first - 1
  return function(count)
    if count then
      i = i + count
      return unpack(values, i - count + 1, i)
    end
    i = i + 1
    return values[i]
  end
end

-- The maximum number of arguments per command. Lua's `unpack` is limited to a few thousand.
local VALUES_MAX = 1000

-- Return the suffix that follows a topic in an entry's index member. Alone, it indexes the entry under ''.
local function topic_suffix(number)
  return '\0' .. string.format('%016.0f', number)
end

-- Append an entry to the log, under the number of its last event. `topics` is a msgpack list.
local function append_entry(log, index, number, data, topics)
  local suffix = topic_suffix(number)
  local members = {'0', suffix}
  for i, topic in ipairs(cmsgpack.unpack(topics)) do
    members[2 * i + 1], members[2 * i + 2] = '0', topic .. suffix
  end
  server.call('HSET', log, text(number), data)
  server.call('ZADD', index, unpack(members))
end
