-- Takes the table `redis` of a library that is being loaded. Returns the part of it that Redis and Valkey have meanwhile, and the names
-- of all global variables.
local whole, part, names, fail = ..., {}, {}, error
for name, value in pairs(whole) do
  if name == 'register_function' or name == 'log' or name:find('^LOG_') or name:find('^REDIS_VERSION') then
    part[name] = value
  end
end
for name in pairs(_G) do
  names[#names + 1] = name
end
local function missing(_, name)
  fail("Script attempted to access nonexistent field '" .. name .. "'", 2)
end
return {part = setmetatable(part, {__index = missing}), globals = table.concat(names, ' ')}
