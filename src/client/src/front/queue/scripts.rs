//! The Lua scripts of a queue. `KEYS[1]` is its stream. [`super::stream`] describes the stored state.
//!
//! Other keys are passed as arguments, so that a queue which does not use them needs no permission for them.

/// Defines `schedule`, which adds a member that is due after a delay in milliseconds to a sorted set. It also creates the empty group that
/// tells workers that the set is in use.
macro_rules! schedule {
    () => {
        "
local function schedule(group, key, delay, member, pins)
  local created = redis.pcall('XGROUP', 'CREATE', KEYS[1], group, '$', 'MKSTREAM')
  if created.err and string.sub(created.err, 1, 9) ~= 'BUSYGROUP' then error(created) end
  local time = redis.call('TIME')
  redis.call('ZADD', key, time[1] * 1000 + math.ceil(time[2] / 1000) + delay, member)
  if pins then redis.pcall('XGROUP', 'PIN', key) end
end
"
    };
}

/// The start of the scripts that act for an owner. `ARGV` begins with the owner's name, 1 if keys are to be pinned, the limit of
/// deliveries or 0, and the key of the dead-letter queue.
macro_rules! prelude {
    () => {
        "
local queue, owner, pins, limit, dead = KEYS[1], ARGV[1], ARGV[2] == '1', tonumber(ARGV[3]), ARGV[4]
local nobody = 'worker:0000000000000000'
local function pending_of(consumer)
  local rows = redis.pcall('XPENDING', queue, 'workers', '-', '+', 1, consumer)
  if rows.err and string.sub(rows.err, 1, 7) ~= 'NOGROUP' then error(rows) end
  return rows[1]
end
local function forget(consumer)
  redis.pcall('XGROUP', 'DELCONSUMER', queue, 'workers', consumer)
end
local function move_to_dead_letters(id, deliveries)
  local entry = redis.call('XRANGE', queue, id, id)[1]
  if entry then
    redis.call('XADD', dead, '*', 'id', id, 'deliveries', deliveries, unpack(entry[2]))
    if pins then redis.pcall('XGROUP', 'PIN', dead) end
  end
  redis.call('XACK', queue, 'workers', id)
  redis.call('XDEL', queue, id)
end
"
    };
}

/// Moves the delayed jobs that are due into the stream, and makes one paused job pending again if it is due. Then claims for the owner one
/// job whose lease has expired, or that was released and whose pause has ended. Jobs that have reached the limit of deliveries go to the
/// dead-letter queue instead.
///
/// The arguments after those of the prelude are the lease in milliseconds, the stream id at which the search starts, the key of the delayed
/// jobs, 1 to remove the consumers that have had no job and no request for a minute, and the key of the paused jobs unless those are to stay.
///
/// It returns two numbers. The first is the claimed job's delivery count including this delivery, or 0 if it claimed none. The second is
/// the time in milliseconds until the script has more work, or -1 if none is scheduled. One call moves at most 100 jobs or about 1 MiB, and
/// examines at most 64 expired jobs.
pub(super) const CHECK: &str = concat!(
    prelude!(),
    "
local lease, from, delayed, paused, wait = ARGV[5], ARGV[6], ARGV[7], ARGV[9], -1
local function is_in_use(group, key)
  if not key or redis.pcall('XPENDING', queue, group).err then return false end
  if pins then redis.pcall('XGROUP', 'PIN', key) end
  return true
end
local function first_of(key)
  local first, time = redis.call('ZRANGE', key, 0, 0, 'WITHSCORES'), redis.call('TIME')
  return first[1], first[1] and math.max(first[2] - time[1] * 1000 - math.floor(time[2] / 1000), 0) or -1
end
if ARGV[8] == '1' then
  for _, consumer in ipairs(redis.call('XINFO', 'CONSUMERS', queue, 'workers')) do
    if consumer[4] == 0 and consumer[6] > 60000 and string.sub(consumer[2], 1, 7) == 'worker:' then forget(consumer[2]) end
  end
end
if is_in_use('delayed', delayed) then
  local bytes, member = 0, nil
  for _ = 1, 100 do
    member, wait = first_of(delayed)
    if wait ~= 0 or bytes > 1048576 then break end
    redis.call('XADD', queue, '*', 'job', string.sub(member, 17))
    redis.call('ZREMRANGEBYRANK', delayed, 0, 0)
    bytes = bytes + #member
  end
end
if is_in_use('paused', paused) then
  local member, left = first_of(paused)
  if left == 0 then
    local id, deliveries = string.match(member, '^(%d+%-%d+) (%d+)$')
    if id then redis.call('XCLAIM', queue, 'workers', nobody, lease, id, 'TIME', 1, 'RETRYCOUNT', deliveries, 'FORCE', 'JUSTID') end
    redis.call('ZREMRANGEBYRANK', paused, 0, 0)
  end
  if member and (wait < 0 or left < wait) then wait = left end
end
for _ = 1, 64 do
  local row = redis.call('XPENDING', queue, 'workers', 'IDLE', lease, from, '+', 1)[1]
  if row then
    local id, previous, deliveries, is_taken = row[1], row[2], row[4], false
    if limit > 0 and deliveries >= limit then
      move_to_dead_letters(id, deliveries)
    else
      is_taken = #redis.call('XCLAIM', queue, 'workers', owner, 0, id, 'JUSTID') > 0
    end
    if previous ~= nobody and string.sub(previous, 1, 7) == 'worker:' and not pending_of(previous) then forget(previous) end
    if is_taken then return {deliveries + 1, wait} end
    from = '(' .. id
  elseif from == '-' then
    return {0, wait}
  else
    from = '-'
  end
end
return {0, 0}
"
);

/// Renews the lease of the owner's job. Returns 1 if the owner still holds a job, and otherwise removes the owner and returns 0.
pub(super) const RENEW: &str = concat!(
    prelude!(),
    "
local row = pending_of(owner)
if row and #redis.call('XCLAIM', queue, 'workers', owner, 0, row[1], 'JUSTID') > 0 then return 1 end
forget(owner)
return 0
"
);

/// Releases the owner's job, and removes the owner. Returns 1 if it held a job, and otherwise 0. A job that has reached the limit of
/// deliveries goes to the dead-letter queue, unless this delivery does not count.
///
/// The arguments after those of the prelude are the name and the value of an `XCLAIM` option that sets the job's idle time, and 1 if this
/// delivery does not count towards the limit. For a pause that is longer than the lease, the key of the paused jobs and the pause in
/// milliseconds follow. The job is claimed in that case too, which lets the script use the reserve of a full queue.
pub(super) const RELEASE: &str = concat!(
    prelude!(),
    schedule!(),
    "
local row, uncounted = pending_of(owner), tonumber(ARGV[7])
if row and uncounted == 0 and limit > 0 and row[4] >= limit then
  move_to_dead_letters(row[1], row[4])
elseif row then
  redis.call('XCLAIM', queue, 'workers', nobody, 0, row[1], ARGV[5], ARGV[6], 'RETRYCOUNT', row[4] - uncounted, 'JUSTID')
  if ARGV[8] then
    schedule('paused', ARGV[8], ARGV[9], row[1] .. ' ' .. row[4], pins)
    redis.call('XACK', queue, 'workers', row[1])
  end
end
forget(owner)
return row and 1 or 0
"
);

/// Moves the owner's job to the dead-letter queue, without counting its delivery, and removes the owner.
pub(super) const REJECT: &str = concat!(
    prelude!(),
    "
local row = pending_of(owner)
if row then move_to_dead_letters(row[1], row[4] - 1) end
forget(owner)
"
);

/// Adds a delayed job. Arguments: the key of the delayed jobs, the delay in milliseconds, the member, and 1 if that key is to be pinned.
pub(super) const DELAY: &str = concat!(
    schedule!(),
    "
schedule('delayed', ARGV[1], ARGV[2], ARGV[3], ARGV[4] == '1')
return 1
"
);
