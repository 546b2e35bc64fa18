-- Apply one change if nothing it rests on has changed.
--
-- KEYS  the state; the log and its topics, or twice the outbox; the records that are written; those that are
--       only compared; every other key that is touched
-- ARGV  the plan in msgpack (`Plan` in records.py); then what is not text, in the order in which it is needed:
--       the records, the prefix of each change of a set, the frames, and data and topics of each log entry
-- Reply {1, mark, offset, clock, version, outbox position} when everything was applied, the mark as before,
--       {0, key number, ...} when nothing was: these records have other versions now.
-- Error FFORDER a frame would not be behind the last one of its stream; nothing was applied.
--
-- Nothing is undone when a function fails half-way, so all that can be refused is refused before
-- the first write, and no call after it can fail.

local function commit(keys, arguments)
  local call, plan, take = server.call, cmsgpack.unpack(arguments[1]), reader(arguments, 2)
  local changed, absent = {0}, {}
  for at, version in ipairs(plan.versions) do
    if version == 0 then
      absent[#absent + 1] = keys[3 + at]
    elseif tonumber(string.match(call('GETRANGE', keys[3 + at], '0', '20'), '^(%d+):')) ~= version then
      changed[#changed + 1] = 3 + at
    end
  end
  -- What shall be new mostly is, which one look at all of it tells.
  if #absent > VALUES_MAX or (#absent > 0 and call('EXISTS', unpack(absent)) > 0) then
    for at, version in ipairs(plan.versions) do
      if version == 0 and call('STRLEN', keys[3 + at]) > 0 then  -- fails for another type, which is damage
        changed[#changed + 1] = 3 + at
      end
    end
  end
  if #changed > 1 then
    return changed
  end
  for key, first in pairs(plan.first_frames) do
    if call('XRANGE', key, first, '+', 'COUNT', 1)[1] then
      return server.error_reply('FFORDER a frame is not behind the last one of its stream')
    end
  end

  skip_lost_numbers(keys[1])
  local state = call('HMGET', keys[1], 'mark_ms', 'clock_offset_ms', 'commits', 'events', 'put_out')
  local mark, offset = tonumber(state[1] or 0), tonumber(state[2] or 0)
  local version, last, position = text((state[3] or 0) + 1), tonumber(state[4] or 0), tonumber(state[5] or 0)
  local words, head = {}, version .. ':'
  for at = 1, plan.written do
    words[2 * at - 1], words[2 * at] = keys[3 + at], head .. take()
  end
  for first = 1, 2 * plan.written, VALUES_MAX do
    call('MSET', unpack(words, first, math.min(first + VALUES_MAX - 1, 2 * plan.written)))
  end
  for _, change in ipairs(plan.sets) do
    local verb, key, members, prefix = change[1], change[2], change[3], take()
    local step = verb == 'ZADD' and 2 or 1
    for at = 1, #members do
      words[step * at - step + 1] = '0'  -- the score, where there is room for one
      words[step * at] = prefix .. members[at]
    end
    for first = 1, step * #members, VALUES_MAX do
      call(verb, key, unpack(words, first, math.min(first + VALUES_MAX - 1, step * #members)))
    end
  end
  for _, frame in ipairs(plan.frames) do
    call('XADD', frame[1], frame[2], 'frame', take())
  end
  for _, command in ipairs(plan.removals) do
    call(unpack(command))
  end
  for _, events in ipairs(plan.entries) do
    local data, topics = take(2)
    if keys[2] == keys[3] then
      position = position + 1
      call('XADD', keys[2], text(position) .. '-0', 'events', events, 'data', data, 'topics', topics)
    else
      last = last + events
      append_entry(keys[2], keys[3], last, data, topics)
    end
  end

  -- The mark never goes back, unless the clock is so far behind it that a spike must have set it.
  local clock = plan.clock_ms or server_clock_ms()
  local lag = mark - (clock + offset)
  call('HSET', keys[1], 'commits', version, 'events', text(last), 'put_out', text(position),
    'mark_ms', text(lag > 0 and lag <= plan.step_back_ms_max and mark or clock + offset))
  call('PUBLISH', plan.channel, plan.notice)
  return {1, mark, offset, clock, version, position}
end

register('commit', commit, {})
-- The same when the server's memory is full, for what ends work and so frees memory.
register('commit_when_full', commit, {'allow-oom'})
