//! The libraries and the guards of the interpreter. Each input for a guard is harmless without the guard.

use super::{Simulation, assert_has};

#[test]
fn the_libraries_give_the_replies_of_redis() {
    let mut sim = Simulation::new();
    let conn = sim.connect(0, 0);
    let lines: Vec<_> = include_str!("libraries.txt").lines().skip(1).collect();
    let mut differences = Vec::new();
    for [script, expected] in lines.as_chunks().0 {
        let reply = sim.eval(conn, script);
        if reply != expected.trim_start() {
            differences.push(format!("{script}\n{expected}\n    {reply}"));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn a_script_cannot_reach_what_is_unsafe_or_change_what_others_see() {
    let mut sim = Simulation::new();
    let conn = sim.connect(0, 0);
    for name in ["getfenv", "setfenv", "newproxy", "debug", "io", "require", "dofile", "loadfile", "print"] {
        assert_has(sim.eval(conn, &format!("return loadstring('return {name}')()")), "nonexistent global variable");
    }
    for table in [
        "_G",
        "os",
        "redis",
        "string",
        "getmetatable('')",
        "getmetatable('').__index",
        "getmetatable(_G).__index",
        "select(2, pairs(math))",
    ] {
        for change in ["t.x = 1", "rawset(t, 'x', 1)", "table.insert(t, 1)", "setmetatable(t, nil)"] {
            assert_has(sim.eval(conn, &format!("local t = {table} {change}")), "Attempt to modify a readonly table");
        }
    }
    sim.eval(conn, "cjson.encode_number_precision(1) redis.setresp(3)");
    assert_eq!(sim.eval(conn, "return {cjson.encode(123), false}"), "*2 $3 123 $-1");
}

#[test]
fn sizes_and_depths_are_limited() {
    let mut sim = Simulation::new();
    let conn = sim.connect(0, 0);
    for (script, error) in [
        ("assert(loadstring(string.dump(function() end)))", "binary chunks cannot be loaded"),
        ("assert(loadstring((' '):rep(1024):rep(4097)))", "larger than 4 MiB"),
        // The parser would stop at the first chunk.
        ("local n = 0 load(function() n = n + 1 return n < 9 and ') ' or nil end) error('read ' .. n)", "read 9"),
        ("unpack({}, 2^24, 2^24)", "too many results to unpack"),
        ("table.insert({}, 2^24, 1)", "position out of bounds"),
        ("local s, t = ('x'):rep(1e5), {} for i = 1, 3000 do t[i] = s end math.max(unpack(t))", "exceed 256 MiB"),
        ("local s, t = ('x'):rep(1e5), {} for i = 1, 3000 do t[i] = s end s.format('', unpack(t))", "exceed 256 MiB"),
        ("string.find(('a'):rep(201), ('a?'):rep(201))", "pattern too complex"),
        ("cjson.decode_max_depth(2000) cjson.decode(('['):rep(1001) .. (']'):rep(1001))", "too many nested"),
        ("cmsgpack.unpack(('\\145'):rep(1001) .. '\\0')", "Too many nested"),
        ("local t = {} for _ = 1, 1001 do t = {t} end return t", "reached lua stack limit"),
        ("local function f(n) return n > 0 and ('a'):gsub('a', function() f(n - 1) end) end f(250)", "stack overflow"),
        ("local s = 'x' for _ = 1, 28 do s = s .. s end", "not enough memory"),
    ] {
        assert_has(sim.eval(conn, script), error);
        assert_eq!(sim.eval(conn, "return 1"), ":1");
    }
}

#[test]
fn the_heap_stays_limited_after_a_conversion() {
    let mut sim = Simulation::new();
    let conn = sim.connect(0, 0);
    let conversions = "redis.call('PING') pcall(cjson.decode, '[1,') pcall(cmsgpack.unpack, '\\129\\192\\1')";
    let script = format!("{conversions} local s = 'x' for _ = 1, 28 do s = s .. s end");
    assert_has(sim.eval(conn, &script), "not enough memory");
}

#[test]
fn unpacking_more_strings_than_a_function_can_return_is_an_error() {
    let mut sim = Simulation::new();
    let conn = sim.connect(0, 0);
    assert_has(sim.eval(conn, "return cmsgpack.unpack(('\\161a'):rep(9000))"), "-ERR");
    assert_eq!(sim.eval(conn, "return 1"), ":1");
}

#[test]
fn a_script_cannot_catch_its_kill() {
    for catch in
        ["pcall(f)", "xpcall(f, tostring)", "coroutine.resume(coroutine.create(f))", "pcall(string.gsub, 'a', 'a', f)"]
    {
        let mut sim = Simulation::new();
        let conn = sim.connect(0, 0);
        let other = sim.connect(1, 0);
        let script = format!("local function f() redis.log(0, '') while true do end end {catch} error('caught')");
        sim.send(conn, &["EVAL", &script, "0"]);
        sim.while_running(|cluster| {
            cluster.advance(1000);
            cluster.check(other, "SCRIPT KILL", "+OK");
        });
        assert_has(sim.output(conn), "-ERR Script killed by user");
        assert_eq!(sim.eval(conn, "return 1"), ":1");
    }
}

#[test]
fn a_kill_interrupts_the_loops_of_the_libraries() {
    for call in [
        "table.sort(t)",
        "table.sort(t, getmetatable)",
        "table.foreach(t, getmetatable)",
        "table.foreachi(t, getmetatable)",
        "bit.bor('1', '2')",
    ] {
        let mut sim = Simulation::new();
        let conn = sim.connect(0, 0);
        let other = sim.connect(1, 0);
        let script = format!("local t = {{}} for i = 1, 2000 do t[i] = i end redis.log(0, '') {call} error('ended')");
        sim.send(conn, &["EVAL", &script, "0"]);
        sim.while_running(|cluster| {
            cluster.advance(1000);
            cluster.check(other, "SCRIPT KILL", "+OK");
        });
        assert_has(format!("{call}: {}", sim.output(conn)), "-ERR Script killed by user");
    }
}

#[test]
fn os_has_only_a_clock() {
    let mut sim = Simulation::new();
    let conn = sim.connect(1, 9);
    assert_eq!(sim.eval(conn, "return {next(os), next(os, 'clock')}"), "*1 $5 clock");
    sim.cluster.advance(2000);
    assert_eq!(sim.eval(conn, "return os.clock()"), format!(":{}", sim.cluster.now.as_millis() / 1000));
}
