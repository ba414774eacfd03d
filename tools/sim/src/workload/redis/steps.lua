-- Runs the steps in ARGV, three arguments each, and returns their replies. A key is the tag of KEYS[1], if any, and a name.
local tag, replies = string.match(KEYS[1] or '', '^{.-}') or '', {}
for i = 1, #ARGV, 3 do
  local verb, key, argument = ARGV[i], tag .. ARGV[i + 1], ARGV[i + 2]
  if verb == 'add' then
    local sum = tonumber(redis.call('GET', key) or '0') + tonumber(argument)
    redis.call('SET', key, string.format('%d', sum))
    replies[#replies + 1] = sum
  elseif verb == 'spin' then
    for _ = 1, tonumber(argument) do end
  elseif verb == 'ballast' then
    -- Writes over several slices to database 2 or 3, of which the history knows nothing.
    local n = tonumber(argument)
    redis.call('SELECT', 2 + n % 2)
    for j = n, n + n % 40 do
      local name, value = key .. 'ballast-' .. j % 23, string.rep('x', j % 700)
      local commands = {
        { 'SET', name, value, 'PX', 1 + j % 3000 }, { 'RPUSH', name, value, value }, { 'HSET', name, j % 5, value },
        { 'LPOP', name }, { 'PEXPIRE', name, 1 + j % 500 }, { 'RENAME', name, key .. 'ballast-' .. j % 7 }, { 'DEL', name },
      }
      redis.pcall(unpack(commands[1 + j * j % 11 % 7]))
      for _ = 1, n % 3 * 20000 do end
    end
    redis.call('SELECT', 0)
  elseif verb == 'allocate' then
    argument = string.rep('x', tonumber(argument))
  elseif argument == '' then
    replies[#replies + 1] = redis.call(verb, key)
  else
    replies[#replies + 1] = redis.call(verb, key, argument)
  end
end
return replies
