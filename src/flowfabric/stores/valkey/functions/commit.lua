-- Apply one change if nothing it rests on has changed.
--
-- KEYS  the state; the log and its topics, or twice the outbox; then every other key that is read or written
-- ARGV  1 what the given clock reads, or '' to read the server's
--       2 by how many milliseconds the clock may lag behind the mark
--       3 the channel to tell of the commit   4 what to tell
--       then sections, each a count followed by so many items, which name keys by their numbers:
--         absent     -                            so many keys from the fourth on must not be there
--         versions   version                      what the keys after these must have
--         places     key, milliseconds, number    a stream's first new frame, behind its last one
--         records    key, data                    records to write
--         commands   length, words                what changes ordered sets and streams, and removes records
--         entries    events, data, topics         the events
-- Reply {1, mark, offset, clock, version, outbox position} when everything was applied, the mark as before,
--       {0, key number, ...} when nothing was: these records have other versions now.
-- Error FFORDER a frame would not be behind the last one of its stream; nothing was applied.
--
-- Nothing is undone when a function fails half-way, so all that can be refused is refused before
-- the first write, and no call after it can fail.

local function commit(keys, arguments)
  local call, changed = server.call, {0}
  local absent, compared = tonumber(arguments[5]), tonumber(arguments[6])
  -- What shall be new mostly is, which one look at all of it tells.
  if absent > VALUES_MAX or (absent > 0 and call('EXISTS', unpack(keys, 4, 3 + absent)) > 0) then
    for number = 4, 3 + absent do
      if call('STRLEN', keys[number]) > 0 then  -- fails for a key of another type, which is damage
        changed[#changed + 1] = number
      end
    end
  end
  for place = 1, compared do
    local number = 3 + absent + place
    if string.match(call('GETRANGE', keys[number], '0', '20'), '^(%d+):') ~= arguments[6 + place] then
      changed[#changed + 1] = number
    end
  end
  if #changed > 1 then
    return changed
  end

  local take = reader(arguments, 7 + compared)
  for _ = 1, tonumber(take()) do
    local key, milliseconds, number = keys[tonumber(take())], take(), take()
    if call('XRANGE', key, milliseconds .. '-' .. number, '+', 'COUNT', 1)[1] then
      return server.error_reply('FFORDER a frame is not behind the last one of its stream')
    end
  end

  skip_lost_numbers(keys[1])
  local state = call('HMGET', keys[1], 'mark_ms', 'clock_offset_ms', 'commits', 'events', 'put_out')
  local mark, offset = tonumber(state[1] or 0), tonumber(state[2] or 0)
  local version, last, position = text((state[3] or 0) + 1), tonumber(state[4] or 0), tonumber(state[5] or 0)
  local records, head = {}, version .. ':'
  for place = 1, 2 * tonumber(take()), 2 do
    records[place], records[place + 1] = keys[tonumber(take())], head .. take()
  end
  for first = 1, #records, VALUES_MAX do
    call('MSET', unpack(records, first, math.min(first + VALUES_MAX - 1, #records)))
  end
  for _ = 1, tonumber(take()) do
    call(take(tonumber(take())))
  end
  for _ = 1, tonumber(take()) do
    local events, data, topics = take(3)
    if keys[2] == keys[3] then
      position = position + 1
      call('XADD', keys[2], text(position) .. '-0', 'events', events, 'data', data, 'topics', topics)
    else
      last = last + events
      append_entry(keys[2], keys[3], last, data, topics)
    end
  end

  -- The mark never goes back, unless the clock is so far behind it that a spike must have set it.
  local clock = arguments[1] == '' and server_clock_ms() or tonumber(arguments[1])
  local lag = mark - (clock + offset)
  call('HSET', keys[1], 'commits', version, 'events', text(last), 'put_out', text(position),
    'mark_ms', text(lag > 0 and lag <= tonumber(arguments[2]) and mark or clock + offset))
  call('PUBLISH', arguments[3], arguments[4])
  return {1, text(mark), text(offset), text(clock), version, text(position)}
end

register('commit', commit, {})
-- The same when the server's memory is full, for what ends work and so frees memory.
register('commit_when_full', commit, {'allow-oom'})
