-- Applies the writes of one lane that its marker, KEYS[1], does not cover yet.
-- ARGV has for each write its offset, its effect, its number of words, and those.
-- Returns the number of changes, the number of the write that failed (0: none), its error, and the numbers of the suspect writes.
local applied = tonumber(redis.call('GET', KEYS[1])) or -1
local result, at, number, reached = {0, 0, ''}, 1, 0, nil
while at <= #ARGV do
  local offset, effect, last = tonumber(ARGV[at]), ARGV[at + 1], at + 2 + ARGV[at + 2]
  number = number + 1
  if offset > applied or (effect == 'r' and offset == applied) then
    local ttl = (effect == 'e' or effect == 'n') and redis.call('PTTL', ARGV[at + 4])
    local reply = redis.pcall(unpack(ARGV, at + 3, last))
    local failure = type(reply) == 'table' and reply.err
    if failure and effect ~= 'r' and failure ~= 'ERR no such key' then
      result[2], result[3] = number, failure
      break
    end
    -- The source sends only writes that had an effect there.
    if failure or not reply or ttl == -2 or (ttl == -1 and effect == 'n') then
      result[#result + 1] = number
    end
    if effect ~= 'r' and (effect ~= 'd' or reply ~= 0) then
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
