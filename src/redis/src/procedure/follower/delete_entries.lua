-- XDELEX and XACKDEL. ARGV has the command's name, the key, the group, what becomes of references, and the ids.

-- An id as two numbers of equal width, which compare as text.
local function sortable(id)
  local ms, sequence = string.match(id, '^(%d+)-?(%d*)$')
  return string.rep('0', 20 - #ms) .. ms .. string.rep('0', 20 - #sequence) .. sequence
end

local name, key, group, references = ARGV[1], ARGV[2], ARGV[3], string.upper(ARGV[4])
local groups = redis.pcall('XINFO', 'GROUPS', key)
if groups.err then
  return groups
end
for at = 5, #ARGV do
  local id = ARGV[at]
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
