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
  elseif verb == 'allocate' then
    argument = string.rep('x', tonumber(argument))
  elseif argument == '' then
    replies[#replies + 1] = redis.call(verb, key)
  else
    replies[#replies + 1] = redis.call(verb, key, argument)
  end
end
return replies
