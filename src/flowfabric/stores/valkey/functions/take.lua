-- Read the head of a queue with its records, skipping the rows that other readers have reserved.
--
-- KEYS  the index of claimable work, the queue's reservations
-- ARGV  1 the start and 2 the end of the queue, in ZRANGE syntax   3 the maximum number of rows
--       4 the reader's name, or '' to ignore reservations   5 the reservation time in milliseconds, or 0
--       6 the number of rows whose records to return   7 the offset of the execution id within a row
--       8 and 9 the key prefixes of executions and inputs   10 the size limit for an input
-- Reply {number of other readers with reservations, rows, executions, inputs}

local function take(keys, arguments)
  local limit, taker, reserved_ms = tonumber(arguments[3]), arguments[4], tonumber(arguments[5])
  local now, stored = server_clock_ms(), taker ~= '' and server.call('GET', keys[2])
  local reservations, reserved, count = {}, {}, 0
  for _, other in ipairs(stored and cmsgpack.unpack(stored) or {}) do
    if other.taker ~= taker and other.ends > now then
      reservations[#reservations + 1] = other
      for _, row in ipairs(server.call('ZRANGE', keys[1], '[' .. other.first, '[' .. other.last, 'BYLEX',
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
  for i = 1, math.min(#rows, tonumber(arguments[6])) do
    local id = string.sub(rows[i], id_begins)
    executions[i] = server.call('GET', arguments[8] .. id)
    inputs[i] = server.call('GETRANGE', arguments[9] .. id, '0', arguments[10])
  end
  return {contended, rows, executions, inputs}
end

register('take', take, {'no-writes'})
register('take_and_reserve', take, {'allow-oom'})
