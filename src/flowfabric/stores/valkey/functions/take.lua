-- Read the head of a queue with its records, behind what others have reserved.
--
-- KEYS  the index of claimable work, the reservations of the queue
-- ARGV  1 the beginning and 2 the end of the queue, as ZRANGE takes them   3 how many rows
--       4 who asks, or '' to disregard reservations   5 for how many milliseconds to reserve, or 0
--       6 of how many rows the records are wanted   7 where in a row the execution's id begins
--       8 and 9 what the keys of executions and of inputs begin with   10 how much of an input is sent
-- Reply {how many others have reservations, rows, executions, inputs}

local function take(keys, arguments)
  local limit, taker, reserved_ms = tonumber(arguments[3]), arguments[4], tonumber(arguments[5])
  local now, stored = server_clock_ms(), taker ~= '' and server.call('GET', keys[2])
  local reservations, reserved, count = {}, {}, 0
  for _, one in ipairs(stored and cmsgpack.unpack(stored) or {}) do
    if one.taker ~= taker and one.ends > now then
      reservations[#reservations + 1] = one
      for _, row in ipairs(server.call('ZRANGE', keys[1], '[' .. one.first, '[' .. one.last, 'BYLEX',
        'LIMIT', 0, VALUES_MAX)) do
        reserved[row], count = true, count + 1
      end
    end
  end
  local contended, rows = #reservations, {}
  for _, row in ipairs(server.call('ZRANGE', keys[1], arguments[1], arguments[2], 'BYLEX',
    'LIMIT', 0, limit + count)) do
    if #rows < limit and not reserved[row] then
      rows[#rows + 1] = row
    end
  end
  if reserved_ms > 0 and #rows == limit then
    reservations[#reservations + 1] = {taker = taker, first = rows[1], last = rows[limit], ends = now + reserved_ms}
    server.call('SET', keys[2], cmsgpack.pack(reservations), 'PX', reserved_ms)
  end
  local executions, inputs, id_begins = {}, {}, tonumber(arguments[7])
  for place = 1, math.min(#rows, tonumber(arguments[6])) do
    local id = string.sub(rows[place], id_begins)
    executions[place] = server.call('GET', arguments[8] .. id)
    inputs[place] = server.call('GETRANGE', arguments[9] .. id, '0', arguments[10])
  end
  return {contended, rows, executions, inputs}
end

register('take', take, {'no-writes'})
register('take_and_reserve', take, {'allow-oom'})
