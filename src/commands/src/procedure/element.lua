local key, kind, name, old, new = KEYS[1], ARGV[1], ARGV[2], ARGV[3], ARGV[4]
if redis.call('TYPE', key).ok ~= kind then return 0 end

local function write(command, ...)
  local reply = redis.pcall(command, key, ...)
  return type(reply) == 'table' and reply.err and reply or 1
end

if kind == 'list' then
  local index = redis.call('LINDEX', key, name) == old and tonumber(name) or redis.call('LPOS', key, old)
  if not index then return 0 end
  if new then return write('LSET', index, new) end
  -- No command removes by index, and the value may be there twice.
  local mark = redis.sha1hex(old .. index)
  redis.call('LSET', key, index, mark)
  return write('LREM', index < redis.call('LLEN', key) / 2 and 1 or -1, mark)
elseif kind == 'hash' then
  if redis.call('HGET', key, name) ~= old then return 0 end
  if not new then return write('HDEL', name) end
  -- A leader of an earlier release has neither command, and no field that expires.
  local expiry = redis.pcall('HPTTL', key, 'FIELDS', 1, name)[1]
  return expiry and expiry >= 0 and write('HSETEX', 'KEEPTTL', 'FIELDS', 1, name, new) or write('HSET', name, new)
elseif kind == 'zset' then
  local score = redis.call('ZSCORE', key, name)
  if not score or tonumber(score) ~= tonumber(old) then return 0 end
  return new and write('ZADD', new, name) or write('ZREM', name)
elseif kind == 'set' then
  if redis.call('SISMEMBER', key, name) == 0 then return 0 end
  local added = new and write('SADD', new) or 1
  return (added ~= 1 or new == name) and added or write('SREM', name)
elseif new then
  return redis.error_reply('ERR an entry of a stream cannot be changed')
end
return redis.call('XDEL', key, name)
