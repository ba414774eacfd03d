#!lua flags=follower
-- Applies the writes of one lane that its marker, KEYS[1], does not cover yet.
-- ARGV has for each write its offset, its effect, its number of words, and those.
-- Returns the number of changes, the number of the write that failed (0: none), and its error.

-- An id as two numbers of equal width, which compare as text.
local function sortable(id)
  local ms, sequence = string.match(id, '^(%d+)-?(%d*)$')
  return string.rep('0', 20 - #ms) .. ms .. string.rep('0', 20 - #sequence) .. sequence
end

-- XDELEX and XACKDEL.
local function delete_entries(name, key, group, references, ...)
  local groups = redis.pcall('XINFO', 'GROUPS', key)
  if groups.err then
    return groups
  end
  references = string.upper(references)
  for _, id in ipairs({...}) do
    local is_deleted = name == 'XDELEX' or redis.call('XACK', key, group, id) == 1
    for _, other in ipairs(is_deleted and groups or {}) do
      -- Its name, and the last id that it was delivered.
      if references == 'DELREF' then
        redis.call('XACK', key, other[2], id)
      elseif references == 'ACKED' and (sortable(other[8]) < sortable(id) or redis.call('XPENDING', key, other[2], id, id, 1)[1]) then
        is_deleted = false
      end
    end
    if is_deleted then
      redis.call('XDEL', key, id)
    end
  end
end

local applied = tonumber(redis.call('GET', KEYS[1])) or -1
local result, at, number, reached = {0, 0, ''}, 1, 0, nil
while at <= #ARGV do
  local offset, effect, last = tonumber(ARGV[at]), ARGV[at + 1], at + 2 + ARGV[at + 2]
  number = number + 1
  if offset > applied then
    -- An idle source still deletes the keys that expire. Its clock may be ahead of the cluster's.
    local ttl_ms = effect == 'd' and redis.call('PTTL', ARGV[at + 4]) or -1
    local reply = (effect == 'x' and delete_entries or redis.pcall)(unpack(ARGV, at + 3, last))
    if type(reply) == 'table' and reply.err then
      result[2], result[3] = number, reply.err
      break
    end
    if ttl_ms == -1 or ttl_ms > 2000 then
      result[1] = result[1] + 1
    end
    reached = ARGV[at]
  end
  at = last + 1
end
if reached then
  redis.call('SET', KEYS[1], reached)
end
return result
