-- Runs a command on copies of its keys, and deletes those. ARGV has their number, for each its name, payload and expiry, and then the
-- command. Returns the number, the payload and the expiry of the copy that has changed.

local function state(at)
  return redis.call('DUMP', ARGV[at]), redis.call('PEXPIRETIME', ARGV[at])
end

local before, result, last = {}, {0, false, 0}, 3 * ARGV[1] + 1
for at = 2, last, 3 do
  if ARGV[at + 1] ~= '' then
    redis.call('RESTORE', ARGV[at], 0, ARGV[at + 1])
  end
  if ARGV[at + 2] + 0 > 0 then
    redis.call('PEXPIREAT', ARGV[at], ARGV[at + 2])
  end
  before[at] = {state(at)}
end
redis.call(unpack(ARGV, last + 1))
for at = 2, last, 3 do
  local payload, expiry = state(at)
  if payload ~= before[at][1] or expiry ~= before[at][2] then
    result = {(at + 1) / 3, payload, expiry}
  end
  redis.call('DEL', ARGV[at])
end
return result
