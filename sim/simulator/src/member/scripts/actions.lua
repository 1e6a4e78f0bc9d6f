-- The actions of `model.rs` as one script. ARGV is the action, the token, its score, and a pause in ms.
-- Only the log is declared, as libraries also name keys inside their scripts.
local log, action, token, score, pause_ms = KEYS[1], ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local call = redis.call

-- Every action that writes begins here.
local function record()
    call('RPUSH', log, token)
    -- No client reads these keys. They depend on time and chance, and must still be equal on all members.
    call('SET', '{a}recent' .. token % 3, math.random(1000), 'PX', 60)
    call('SADD', '{a}pool', 'x' .. token, 'y' .. token)
    call('SPOP', '{a}pool', 1 + token % 3)
    call('XADD', '{a}events', 'MAXLEN', 3, '*', 'token', token)
    for left_ms = tonumber(pause_ms), 1, -50 do
        -- The simulation lets this time pass.
        redis.log(redis.LOG_DEBUG, tostring(math.min(left_ms, 50)))
        -- A command notices that the replica has taken its keys back, and this many instructions notice a kill.
        call('EXISTS', log)
        for _ = 1, 1000 do end
    end
end

if action == 'AddIfRoom' and call('ZCARD', '{a}due') < 4 then
    record()
    call('INCRBY', '{a}sum', token)
    call('ZADD', '{a}due', score, token)
    call('HSET', '{a}jobs', token, score)
elseif action == 'Take' and call('EXISTS', '{a}due') == 1 then
    local job = call('ZPOPMIN', '{a}due')[1]
    record()
    call('DECRBY', '{a}sum', job)
    call('LPUSH', '{a}done', call('HGET', '{a}jobs', job))
    call('LTRIM', '{a}done', 0, 2)
    call('HDEL', '{a}jobs', job)
elseif action == 'Clear' then
    call('DEL', '{a}due', '{a}jobs', '{a}sum')
    record()
elseif action == 'Lock' and call('SET', '{a}lock', token, 'NX') then
    record()
elseif action == 'Fail' then
    record()
    call('INCR', log)
    call('DEL', log)
end

return {
    call('LLEN', log),
    call('LINDEX', log, -1),
    call('GET', '{a}sum'),
    call('ZRANGE', '{a}due', 0, -1),
    call('HLEN', '{a}jobs'),
    call('LRANGE', '{a}done', 0, -1),
    call('GET', '{a}lock'),
}
