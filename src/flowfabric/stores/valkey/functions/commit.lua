-- Apply one commit if all records still have their expected versions.
--
-- KEYS  the shard's state; the log and its topics, or the outbox twice; the records to write; the records
--       whose version is only checked; every other key that is accessed
-- ARGV  the plan in msgpack (`Plan` in records.py); then the binary values, in order of use: the records,
--       the member prefix of each sorted set update, the frames, and the data and topics of each log entry
-- Reply {1, previous mark, offset, clock, version, outbox position, era} if the commit was applied,
--       {0, key number, ...} on a conflict, listing the records that have another version,
--       {0} if the commit's era is over.
-- Error FFORDER if a frame would not come after the last frame of its stream. Nothing was applied.
--
-- Valkey does not roll back a function that fails half-way, so all checks precede the commit's first write,
-- and no later call can fail.

local function commit(keys, arguments)
  local call, plan, next_arg = server.call, cmsgpack.unpack(arguments[1]), reader(arguments, 2)
  local changed, absent = {0}, {}
  for i, version in ipairs(plan.versions) do
    if version == 0 then
      absent[#absent + 1] = keys[3 + i]
    elseif tonumber(string.match(call('GETRANGE', keys[3 + i], '0', '20'), '^(%d+):')) ~= version then
      changed[#changed + 1] = 3 + i
    end
  end
  -- Records that must be new usually are, so try a single EXISTS for all of them first.
  if #absent > VALUES_MAX or (#absent > 0 and call('EXISTS', unpack(absent)) > 0) then
    for i, version in ipairs(plan.versions) do
      if version == 0 and call('STRLEN', keys[3 + i]) > 0 then  -- fails on a wrong type, i.e. corruption
        changed[#changed + 1] = 3 + i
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
  local state = call('HMGET', keys[1], 'mark_ms', 'clock_offset_ms', 'commits', 'events', 'put_out', 'histories')
  local era = current_era(tonumber(state[6] or 0))
  if plan.era ~= 0 and plan.era ~= era then
    return {0}
  end
  local mark, offset = tonumber(state[1] or 0), tonumber(state[2] or 0)
  local version, last, position = text((state[3] or 0) + 1), tonumber(state[4] or 0), tonumber(state[5] or 0)
  local args, head = {}, version .. ':'
  for i = 1, plan.written do
    args[2 * i - 1], args[2 * i] = keys[3 + i], head .. next_arg()
  end
  for first = 1, 2 * plan.written, VALUES_MAX do
    call('MSET', unpack(args, first, math.min(first + VALUES_MAX - 1, 2 * plan.written)))
  end
  for _, change in ipairs(plan.sets) do
    local verb, key, members, prefix = change[1], change[2], change[3], next_arg()
    local step = verb == 'ZADD' and 2 or 1
    for i = 1, #members do
      args[step * i - step + 1] = '0'  -- the score; for ZREM the next line overwrites it
      args[step * i] = prefix .. members[i]
    end
    for first = 1, step * #members, VALUES_MAX do
      call(verb, key, unpack(args, first, math.min(first + VALUES_MAX - 1, step * #members)))
    end
  end
  for _, frame in ipairs(plan.frames) do
    call('XADD', frame[1], frame[2], 'frame', next_arg())
  end
  for _, command in ipairs(plan.removals) do
    call(unpack(command))
  end
  for _, events in ipairs(plan.entries) do
    local data, topics = next_arg(2)
    if keys[2] == keys[3] then
      position = position + 1
      call('XADD', keys[2], text(position) .. '-0', 'events', events, 'data', data, 'topics', topics)
    else
      last = last + events
      append_entry(keys[2], keys[3], last, data, topics)
    end
  end

  -- The clock's high-water mark never goes back, unless it is so far ahead that a spike must have set it.
  local clock = plan.clock_ms or server_clock_ms()
  local lag = mark - (clock + offset)
  call('HSET', keys[1], 'commits', version, 'events', text(last), 'put_out', text(position),
    'mark_ms', text(lag > 0 and lag <= plan.step_back_ms_max and mark or clock + offset))
  call('PUBLISH', plan.channel, plan.notice)
  return {1, mark, offset, clock, version, position, era}
end

-- Make a write that changes nothing. WAIT covers only what precedes the last write of its own connection.
local function confirm(keys)
  return server.call('HSET', keys[1], 'confirmed', 1)
end

register('confirm', confirm, {'allow-oom'})
register('commit', commit, {})
-- The variant that may run when the server is out of memory, for commits that finish work and free memory.
register('commit_when_full', commit, {'allow-oom'})
