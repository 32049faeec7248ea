//! A script cannot crash, hang or starve the server. `docs/internals/advisories.md` reviews the advisories of Redis
//! that these tests name.

use std::sync::Arc;
use std::time::Duration;

use firn_io::Env;
use firn_io::rng::Entropy;
use firn_testkit::resp::{Reply, Resp, bulk, encode, ok};
use firn_testkit::server::Running;
use parking_lot::RwLock;
use tokio::time::{sleep, timeout};

use crate::security::access::start_with_access_control;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn connect(server: &Running) -> Resp {
    Resp::connect(server.resp.unwrap()).await
}

async fn eval(resp: &mut Resp, script: &str) -> Reply {
    resp.run(&["EVAL", script, "0"]).await
}

/// Runs scripts on a new server. Each must fail with an error that contains the text.
async fn all_fail(scripts: &[(&str, &str)]) {
    let server = Running::start_with(|config| {
        (config.limits.value_bytes, config.limits.body_bytes) = (1 << 20, 1 << 20);
    })
    .await;
    let mut resp = connect(&server).await;
    for (script, expected) in scripts {
        let reply = eval(&mut resp, script).await;
        let is_expected = matches!(&reply, Reply::Error(text) if text.contains(expected));
        assert!(is_expected, "{script}: {reply:?}");
    }
    assert_eq!(eval(&mut resp, "return 1").await, Reply::Int(1));
}

/// Runs scripts on a new server. Each must return the text.
async fn all_return(scripts: &[(&str, &str)]) {
    let server = Running::start().await;
    let mut resp = connect(&server).await;
    for (script, expected) in scripts {
        assert_eq!(eval(&mut resp, script).await, bulk(expected), "{script}");
    }
}

/// Covers CVE-2025-46817.
#[tokio::test(flavor = "multi_thread")]
async fn unpack_refuses_ranges_that_overflow() {
    all_fail(&[
        (
            "return {unpack({1, 2, 3}, 0, 2147483647)}",
            "too many results",
        ),
        (
            "return {unpack({1, 2, 3}, -2147483648, 2147483647)}",
            "too many results",
        ),
        (
            "return {unpack({1, 2, 3}, 0/0, 2147483647)}",
            "out of bounds",
        ),
        ("return {unpack({1, 2, 3}, 1, 0/0)}", "out of bounds"),
        (
            "return {unpack({1, 2, 3}, 2^31, 2^31 - 1)}",
            "out of bounds",
        ),
        (
            "return {unpack({1, 2, 3}, '2147483648', '2147483647')}",
            "out of bounds",
        ),
        ("return {unpack({1, 2, 3}, -1/0, -1/0)}", "out of bounds"),
    ])
    .await;
}

/// A table of 32 elements whose length operator gives more than 600 million.
const SPARSE: &str = "local s = 'return {1,1,1,1,[5]=1' for i = 1, 27 do s = s .. ',[' .. 5 * 2^i .. ']=1' end \
                      local t = loadstring(s .. '}')() assert(#t > 6e8) ";

#[tokio::test(flavor = "multi_thread")]
async fn sizes_and_indexes_are_validated() {
    let sparse = |call: &str| format!("{SPARSE} {call}");
    all_fail(&[
        ("table.insert({1}, 2^31, 1)", "out of bounds"),
        ("table.insert({1}, 0/0, 1)", "out of bounds"),
        (
            "table.insert({1}, -2^30, 1)",
            "user_script:1: bad argument #2 to 'insert'",
        ),
        ("table.remove({1}, 2^32 + 1)", "out of range"),
        ("table.concat({1}, '', 0/0)", "out of range"),
        (&sparse("table.insert(t, 1, 1)"), "too sparse"),
        (&sparse("table.remove(t, 1)"), "too sparse"),
        (&sparse("table.sort(t, rawequal)"), "too sparse"),
        (&sparse("table.foreachi(t, math.randomseed)"), "too sparse"),
        (&sparse("unpack(t)"), "too many results"),
        ("string.rep('x', 2^32 + 1)", "not enough memory"),
        ("string.sub('x', 0/0)", "NaN"),
        ("string.char(2^32 + 65)", "out of range"),
        ("error('x', 1e300)", "out of range"),
    ])
    .await;
    all_return(&[
        ("return ('abc'):sub(2, math.huge)", "bc"),
        ("return ('abc'):sub(-math.huge, 1)", "a"),
        ("return string.rep('', 1e18)", ""),
        ("return string.rep(12, 2)", "1212"),
        (
            "return tostring(select('#', pcall(string.byte, ('x'):rep(7000), 1, -1)))",
            "7001",
        ),
        (
            "local t = {3, 1, 2} table.sort(t) table.insert(t, 1, 0) return table.concat(t)",
            "0123",
        ),
    ])
    .await;
}

/// Covers CVE-2022-24834.
#[tokio::test(flavor = "multi_thread")]
async fn nesting_is_limited_whatever_a_script_sets() {
    // Runs `body` under nearly as many nested C calls as Lua allows. This must fit the stack of an unoptimized build.
    let deep = |body: &str| {
        format!(
            "local function deep(n) if n == 0 then {body} end \
             local ok, e = pcall(deep, n - 1) if not ok then error(e, 0) end end deep(185)"
        )
    };
    all_fail(&[
        (
            &deep("cjson.encode_max_depth(1e9) local t = {} t[1] = t cjson.encode(t)"),
            "excessive depth (1001)",
        ),
        (
            &deep("cjson.encode_max_depth(1e9) local t = {} t.a = t cjson.encode(t)"),
            "excessive depth (1001)",
        ),
        (
            &deep("cjson.decode_max_depth(1e9) cjson.decode(('['):rep(1e5))"),
            "too many nested",
        ),
        (
            &deep("cjson.decode_max_depth(1e9) cjson.decode(('{\"a\":'):rep(1e4))"),
            "too many nested",
        ),
        (
            &deep("cmsgpack.unpack(('\\145'):rep(1e5))"),
            "Too many nested",
        ),
        (
            &deep("string.find(('a'):rep(300), ('a?'):rep(300))"),
            "too complex",
        ),
        (
            "assert(loadstring('return ' .. ('('):rep(1e5)))",
            "too many syntax levels",
        ),
        // Each failed call has a buffer of 8 KiB on the C stack.
        (
            "local function f() string.format('%d') end error(select(2, xpcall(f, f)))",
            "error in error handling",
        ),
        (
            "local function f() return 1 + f() end f()",
            "stack overflow",
        ),
        (
            "local function f() coroutine.wrap(f)() end f()",
            "C stack overflow",
        ),
    ])
    .await;
}

/// Covers CVE-2022-24834.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn encoders_and_replies_have_a_size_limit() {
    // A hundred references to one string of 100 MB.
    let many = |call: &str| {
        format!(
            "local s = ('x'):rep(1e6) for i = 1, 2 do s = s..s..s..s..s..s..s..s..s..s end \
                 local t = {{}} for i = 1, 100 do t[i] = s end return {call}"
        )
    };
    all_fail(&[
        (&many("#cmsgpack.pack(t)"), "not enough memory"),
        (
            &many("#struct.pack(('s'):rep(100), unpack(t))"),
            "not enough memory",
        ),
        (
            &many("#('x'):rep(1e6):gsub('.*', ('%0'):rep(1e6))"),
            "not enough memory",
        ),
        (
            &many("redis.call('rpush', 'list', unpack(t))"),
            "arguments of a command have at most",
        ),
        (
            &many("redis.acl_check_cmd('rpush', 'list', unpack(t))"),
            "arguments of a command have at most",
        ),
        (&many("t"), "reply of a script has at most"),
        (
            "local t = {} t[1] = t t[2] = t return t",
            "reply of a script has at most",
        ),
        (
            "local t = {} t.map = {t, t} return t",
            "reply of a script has at most",
        ),
        (
            "return cmsgpack.unpack(('\\1'):rep(1e5))",
            "too many return values",
        ),
        (
            "return struct.unpack(('b'):rep(1e5), ('x'):rep(1e5))",
            "too many results",
        ),
    ])
    .await;
}

/// Covers CVE-2024-31449, CVE-2015-8080, CVE-2018-11219, CVE-2020-14147, CVE-2018-11218, CVE-2021-32626.
#[tokio::test(flavor = "multi_thread")]
async fn struct_bit_and_msgpack_refuse_extreme_numbers() {
    all_fail(&[
        (
            "return struct.pack('>I2147483648', 1)",
            "integral size overflow",
        ),
        (
            "return struct.unpack('b', 'x', -2^63)",
            "offset must be 1 or greater",
        ),
        (
            "return struct.unpack('bc0', '\\255x')",
            "needs a previous size",
        ),
        ("return struct.unpack('Bc0', '\\255x')", "too short"),
        (
            "return cmsgpack.unpack('\\219\\255\\255\\255\\255')",
            "Missing bytes",
        ),
        (
            "cjson.encode_sparse_array(false, 2^62, 0) return cjson.encode({1, 2, 3, f = type})",
            "not supported",
        ),
    ])
    .await;
    all_return(&[
        ("return bit.tohex(65535, -2147483648)", "0000FFFF"),
        ("cjson.encode_sparse_array(false, 2^62, 0) return cjson.encode({1, 2, 3})", "[1,2,3]"),
        // More values than the Lua stack has room for by default.
        ("return tostring(#{cmsgpack.unpack(cmsgpack.pack(('x'):rep(3000):byte(1, -1)))})", "3000"),
        (
            "local t = {} for i = 1, 7900 do t[i] = 'k' .. i end \
             return tostring(redis.call('rpush', 'l', unpack(t)) + #redis.call('lrange', 'l', 0, -1))",
            "15800",
        ),
    ])
    .await;
}

/// Covers CVE-2025-49844, CVE-2025-46819, CVE-2015-4335.
#[tokio::test(flavor = "multi_thread")]
async fn the_parser_takes_only_text_and_runs_no_lua_code() {
    all_return(&[
        ("return select(2, loadstring(string.dump(function() end)))", "attempt to load a binary chunk"),
        // `load` reads the whole source before parsing, so a garbage collection in the reader cannot free the chunk's
        // name.
        (
            "local calls = 0 local f, e = load(function() calls = calls + 1 collectgarbage() \
             return calls <= 50 and ') ' or nil end, '=' .. ('n'):rep(8)) collectgarbage() return calls .. ' ' .. e",
            "51 nnnnnnnn:1: unexpected symbol near ')'",
        ),
        ("local e = ('='):rep(1e6) return loadstring('return [' .. e .. '[x]' .. e .. ']')()", "x"),
    ])
    .await;
}

/// Covers CVE-2025-46818, CVE-2022-24735, CVE-2022-24736, CVE-2024-46981, CVE-2022-0543, CVE-2021-32672.
#[tokio::test(flavor = "multi_thread")]
async fn a_script_changes_nothing_that_the_next_one_sees() {
    let absent = "nonexistent global variable";
    all_fail(&[
        ("getmetatable('').__index = {}", "readonly table"),
        ("setmetatable(_G, {})", "readonly table"),
        ("rawset(string, 'len', 1)", "readonly table"),
        ("redis.call = nil", "readonly table"),
        ("table.insert(math, 1)", "readonly table"),
        ("rawset(getmetatable(''), 1, 1)", "readonly table"),
        ("setmetatable(true, {})", "table expected"),
        ("return getfenv(0)", absent),
        ("return setfenv", absent),
        ("return newproxy(true)", absent),
        ("return package.loadlib", absent),
        ("return debug", absent),
        ("return io", absent),
    ])
    .await;
    let server = Running::start().await;
    let debugger = connect(&server).await.line("SCRIPT DEBUG YES").await;
    assert!(debugger.error().contains("no debugger"));
    all_return(&[
        ("collectgarbage('stop') collectgarbage('setpause', 1e9) collectgarbage('setstepmul', 1) return ''", ""),
        (
            "collectgarbage('stop') collectgarbage('setpause', 1e9) local s = ('x'):rep(1e6) \
             for i = 1, 600 do local garbage = i .. s end return 'collected'",
            "collected",
        ),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn limits_of_shared_threads_do_not_change_results() {
    all_return(&[
        ("return tostring(pcall(string.rep, 'x', 2e7))", "true"),
        ("return tostring(xpcall(function() local s = ('x'):rep(2e7) end, tostring))", "true"),
        ("return tostring(coroutine.resume(coroutine.create(function() local s = ('x'):rep(2e7) end)))", "true"),
        ("return tostring(pcall(coroutine.wrap(function() local s = ('x'):rep(2e7) end)))", "true"),
        ("local s = ('x'):rep(5e5) return tostring((pcall(cmsgpack.pack, {s, s, s, s, s, s, s, s, s})))", "true"),
        ("return type(loadstring('local a ' .. ('a = 1 '):rep(1e5)))", "function"),
        ("redis.call('incr', 'n') local s = ('x'):rep(2e7) return redis.call('get', 'n')", "1"),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_survives_a_full_heap_in_the_middle_of_a_reply() {
    let server = Running::start().await;
    let mut resp = connect(&server).await;
    // 4 MB of distinct strings: more than a script may allocate on a shared thread.
    let items: Vec<_> = (0..400)
        .map(|at| format!("{at:05}").repeat(2_000))
        .collect();
    let items: Vec<_> = items.iter().map(String::as_str).collect();
    let pushed = resp.run(&[&["RPUSH", "l"], &items[..]].concat()).await;
    assert_eq!(pushed, Reply::Int(400));
    let read = "redis.call, 'lrange', 'l', 0, -1";
    let caught = eval(&mut resp, &format!("return select(2, pcall({read}))")).await;
    assert!(
        caught
            .items()
            .iter()
            .map(Reply::text)
            .eq(items.iter().copied())
    );

    let fill =
        "local s, t = ('x'):rep(1e6), {} pcall(function() for i = 1, 300 do t[i] = i .. s end end)";
    let script = format!(
        "{fill} local _, e = pcall({read}) t = nil collectgarbage() return {{e, #select(2, pcall({read}))}}"
    );
    let expected = [bulk("not enough memory"), Reply::Int(400)];
    assert_eq!(eval(&mut resp, &script).await.items(), expected);
    let script =
        format!("redis.call('set', 'k', 1) {fill} return #redis.pcall('lrange', 'l', 0, -1)");
    let failed = eval(&mut resp, &script).await;
    assert!(
        failed.error().starts_with("ERR not enough memory script:"),
        "{failed:?}"
    );
    assert_eq!(
        eval(&mut resp, "return redis.call('exists', 'k')").await,
        Reply::Int(0)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_and_functions_get_all_their_arguments_and_no_others() {
    let server = Running::start().await;
    let mut resp = connect(&server).await;
    let library = "#!lua name=l\n\
                   redis.register_function('Count', function(k, a) return {#k, #a, a[#a]} end) \
                   redis.register_function('peek', function() return KEYS end)";
    assert_eq!(resp.run(&["FUNCTION", "LOAD", library]).await, bulk("l"));
    // The larger list fills the heap of a shared thread while it is copied.
    for count in [3, 50_000] {
        let words: Vec<_> = (0..count).map(|at| format!("word {at}")).collect();
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        let expected = [
            Reply::Int(2),
            Reply::Int(count - 2),
            bulk(words[words.len() - 1]),
        ];
        for call in [
            ["EVAL", "return {#KEYS, #ARGV, ARGV[#ARGV]}", "2"],
            ["FCALL", "cOUNT", "2"],
        ] {
            let reply = resp.run(&[&call, &words[..]].concat()).await;
            assert_eq!(reply.items(), expected);
        }
    }
    for script in ["return 1", "error('x')"] {
        resp.run(&["EVAL", script, "1", "secret"]).await;
        let peeked = resp.line("FCALL peek 0").await;
        assert!(
            peeked
                .error()
                .contains("nonexistent global variable 'KEYS'"),
            "{peeked:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_passes_any_number_and_any_count_of_arguments_to_a_command() {
    all_return(&[
        ("return redis.call('echo', 1e15)", "1000000000000000"),
        ("return redis.call('echo', -2^63)", "-9223372036854775808"),
        ("return redis.call('echo', 2^63)", "9223372036854776000"),
        ("return redis.call('echo', 0.1)", "0.1"),
        ("return redis.call('echo', -1 / math.huge)", "0"),
        ("return redis.call('echo', '')", ""),
        // More arguments than a C function may have values, and a reply that needs more.
        (
            "local t = {} for i = 1, 7997 do t[i] = 'k' end \
             return tostring(#redis.call('mget', 'a', 'b', 'c', 'd', 'e', unpack(t)))",
            "8002",
        ),
        (
            "return coroutine.wrap(function() return redis.call('echo', 'inner') end)()",
            "inner",
        ),
        (
            "return redis.pcall('echo', {}).err",
            "ERR Lua redis lib command arguments must be strings or integers",
        ),
        (
            "return redis.pcall().err",
            "ERR Please specify at least one argument for this redis.call() call",
        ),
        (
            "return select(2, pcall(redis.call, 'nosuch'))",
            "ERR Unknown Redis command called from script",
        ),
    ])
    .await;
    all_fail(&[("\nreturn redis.call('nosuch')", "on @user_script:2.")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nested_replies_cross_into_a_script_and_back() {
    let server = Running::start().await;
    let mut resp = connect(&server).await;
    resp.line("HELLO 3").await;
    resp.pipeline(&[
        "XADD s 1-1 f v",
        "XADD s 2-1 g w",
        "SADD set a",
        "HSET h f v",
    ])
    .await;
    for command in [
        "XREAD STREAMS s 0",
        "XRANGE s - +",
        "SMEMBERS set",
        "HGETALL h",
        "GET none",
    ] {
        let words: Vec<_> = command.split(' ').collect();
        let script = "redis.setresp(3) return redis.call(unpack(ARGV)) or nil";
        let through_script = resp
            .run(&[&["EVAL", script, "0"], &words[..]].concat())
            .await;
        assert_eq!(through_script, resp.run(&words).await, "{command}");
    }
    // The encoder inspects an incomplete `verbatim_string` before it falls back to treating the table as an array.
    for wrapper in [
        "{t}",
        "{map = {k = t}}",
        "{set = {[t] = true}}",
        "{t, verbatim_string = {format = 'txt'}}",
    ] {
        for (depth, expected) in [
            (100, bulk("core")),
            (101, Reply::Error("ERR reached lua stack limit".into())),
        ] {
            let script =
                format!("local t = 'core' for i = 1, {depth} do t = {wrapper} end return t");
            let reply = eval(&mut resp, &script).await;
            let innermost = (0..depth).fold(&reply, |outer, _| outer.items().last().unwrap());
            assert_eq!(*innermost, expected, "{script}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flushed_script_is_gone_although_it_is_still_compiled() {
    let server = Running::start().await;
    let mut resp = connect(&server).await;
    let sha = resp.run(&["SCRIPT", "LOAD", "return 7"]).await.text();
    let (call, exists) = (
        format!("EVALSHA {} 0", sha.to_uppercase()),
        format!("SCRIPT EXISTS {sha}"),
    );
    assert_eq!(resp.line(&call).await, Reply::Int(7));
    // These two commands read the store before the deletion is committed.
    let replies = resp
        .pipeline(&["MULTI", "SCRIPT FLUSH", &exists, &call, "EXEC"])
        .await;
    assert_eq!(replies[4].items()[0], ok());
    assert!(resp.line(&call).await.error().starts_with("NOSCRIPT"));
    assert_eq!(resp.line(&exists).await.items(), [Reply::Int(0)]);
    assert_eq!(eval(&mut resp, "return 7").await, Reply::Int(7));
    assert_eq!(resp.line(&call).await, Reply::Int(7));
    // More scripts than an interpreter keeps compiled.
    for number in 0..1_100 {
        assert_eq!(
            eval(&mut resp, &format!("return {number} + 0")).await,
            Reply::Int(number)
        );
    }
    assert_eq!(resp.line(&call).await, Reply::Int(7));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_library_does_not_change_what_functions_and_scripts_see() {
    let server = Running::start().await;
    let mut resp = connect(&server).await;
    let library = "#!lua name=l\nredis.register_function('f', function() return redis.call('echo', type(1)) end)";
    assert_eq!(resp.run(&["FUNCTION", "LOAD", library]).await, bulk("l"));
    assert_eq!(resp.line("FCALL f 0").await, bulk("number"));
    let endless = resp
        .run(&["FUNCTION", "LOAD", "#!lua name=endless\nwhile true do end"])
        .await;
    assert_eq!(endless.error(), "ERR FUNCTION LOAD timeout");
    // Too long for a shared thread, so it runs in the interpreter that was stopped.
    let slow = "for i = 1, 1e6 do end return 1";
    resp.line("MULTI").await;
    eval(&mut resp, slow).await;
    resp.line("FCALL f 0").await;
    assert_eq!(
        resp.line("EXEC").await.items(),
        [Reply::Int(1), bulk("number")]
    );
}

/// The time limit and `SCRIPT KILL` stop a script in the same way; killing saves ten seconds for each.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn endless_scripts_block_no_other_client_and_can_be_stopped() {
    let server = Running::start().await;
    let (mut resp, mut other) = (connect(&server).await, connect(&server).await);
    for script in [
        "xpcall(function() while true do end end, function() while true do end end)",
        "xpcall(error, function() while true do end end)",
        "while true do pcall(function() while true do end end) end",
        "local function f() while true do coroutine.resume(coroutine.create(f)) end end f()",
        "local function f(n) if n > 0 then coroutine.wrap(f)(n - 1) coroutine.wrap(f)(n - 1) end end f(100)",
        "local s = ('x'):rep(1e4):rep(2e3) while true do local u = s:upper() end",
        "local a = ('\\0'):rep(1e6) local b = a .. 'b' while true do local less = a < b end",
        "local s, t = ('\\0'):rep(1e5), {} for i = 1, 1e5 do t[i] = s end table.sort(t)",
        "local t = {} for i = 1, 8 do t[i] = t end return #cmsgpack.pack(t)",
        "local t = {} for i = 1, 50 do t = {t, t} end while true do pcall(cjson.encode, t) end",
        "local s = ('a'):rep(1e6) return s:find('[' .. ('b'):rep(1e6) .. 'a]*c')",
        "return ('('):rep(1e6):find('%b()')",
        "return loadstring('local a if a then ' .. ('elseif a then '):rep(1e6) .. 'end')",
    ] {
        resp.send(&encode(&[b"EVAL", script.as_bytes(), b"0"]))
            .await;
        // The other client gets its replies while the script runs, which it does until it is killed.
        let kill = async {
            for _ in 0..20 {
                assert_eq!(other.line("SET k v").await, ok());
                sleep(Duration::from_millis(5)).await;
            }
            loop {
                other.line("SCRIPT KILL").await;
                sleep(Duration::from_millis(5)).await;
            }
        };
        let reply = tokio::select! {
            reply = resp.reply() => reply,
            never = kill => never,
        };
        assert!(reply.error().contains("killed"), "{script}: {reply:?}");
        // The last `SCRIPT KILL` may still be on its way.
        other.send(&encode(&[b"ECHO", b"done"])).await;
        while other.reply().await != bulk("done") {}
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn the_time_limit_ends_a_script_and_discards_its_writes() {
    let server = Running::start().await;
    let mut resp = connect(&server).await;
    let script = "redis.call('set', 'k', 1) xpcall(function() while true do end end, function() while true do end end)";
    assert!(
        eval(&mut resp, script)
            .await
            .error()
            .contains("more than 10 seconds")
    );
    assert_eq!(resp.line("GET k").await, Reply::Null);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_library_that_never_ends_is_refused_and_large_ones_work() {
    let server = Running::start().await;
    let mut resp = connect(&server).await;
    let endless = resp
        .run(&["FUNCTION", "LOAD", "#!lua name=endless\nwhile true do end"])
        .await;
    assert_eq!(endless.error(), "ERR FUNCTION LOAD timeout");
    // More functions than mlua can hold references to, and more work than a shared thread allows.
    for library in 0..17 {
        let code = format!(
            "#!lua name=l{library}\nfor i = 1, 500 do \
             redis.register_function('f{library}_' .. i, function() return i end) end"
        );
        assert_eq!(
            resp.run(&["FUNCTION", "LOAD", &code]).await,
            bulk(&format!("l{library}"))
        );
    }
    assert_eq!(resp.line("FCALL f16_500 0").await, Reply::Int(500));
    assert_eq!(resp.line("FUNCTION FLUSH").await, ok());
    assert_eq!(
        resp.line("FCALL f16_500 0").await.error(),
        "ERR Function not found"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn no_scripts_turns_off_all_lua_code() {
    let server = Running::start().await;
    let mut resp = connect(&server).await;
    let library = "#!lua name=l\nredis.register_function('f', function() return 1 end)";
    assert_eq!(resp.run(&["FUNCTION", "LOAD", library]).await, bulk("l"));
    let sha = resp.run(&["SCRIPT", "LOAD", "return 1"]).await.text();
    let server = Running::start_in(server.stop().await, |config| config.no_scripts = true).await;
    let mut resp = connect(&server).await;
    for command in [
        &["EVAL", "return 1", "0"][..],
        &["EVAL_RO", "return 1", "0"],
        &["EVALSHA", &sha, "0"],
        &["FCALL", "f", "0"],
        &["SCRIPT", "LOAD", "return 2"],
        &["FUNCTION", "LOAD", "REPLACE", library],
        &["FUNCTION", "LIST"],
    ] {
        assert!(
            resp.run(command).await.error().contains("no_scripts"),
            "{command:?}"
        );
    }
    let over_http = server
        .send("POST", "/v1/command", &[], br#"["EVAL","return 1","0"]"#)
        .await;
    over_http.problem(403, "permission_denied");
    assert_eq!(resp.line("SET k v").await, ok());
    assert_eq!(resp.line("FUNCTION FLUSH").await, ok());
}

/// A server with access control, its administrator, and a user `app` with these rules.
async fn with_user(rules: &str) -> (Running, Resp, Resp) {
    let (server, _) = start_with_access_control(|_| {}).await;
    #[allow(
        clippy::disallowed_methods,
        reason = "the secret is a file for the operator"
    )]
    let secret = std::fs::read_to_string(server.dir.path().join("data/admin-secret")).unwrap();
    let (mut admin, mut app) = (connect(&server).await, connect(&server).await);
    assert_eq!(admin.run(&["AUTH", "admin", secret.trim()]).await, ok());
    assert_eq!(
        admin.line(&format!("ACL SETUSER app on >pw {rules}")).await,
        ok()
    );
    assert_eq!(app.line("AUTH app pw").await, ok());
    (server, admin, app)
}

#[tokio::test(flavor = "multi_thread")]
async fn script_load_cannot_fill_the_disk() {
    let (server, mut admin, mut reader) = with_user("%R~* +@all").await;
    let script = |number: usize| format!("return {number} --{}", "x".repeat(1 << 20));
    for number in 0..17 {
        let reply = reader.run(&["SCRIPT", "LOAD", &script(number)]).await;
        assert_eq!(
            matches!(reply, Reply::Bulk(_)),
            number < 15,
            "{number}: {reply:?}"
        );
    }
    assert!(matches!(
        admin.run(&["SCRIPT", "LOAD", &script(20)]).await,
        Reply::Bulk(_)
    ));
    server.service.store().engine().flush().unwrap();
    assert_eq!(admin.line("CONFIG SET maxmemory 1").await, ok());
    assert!(
        admin
            .run(&["SCRIPT", "LOAD", "return 1"])
            .await
            .error()
            .starts_with("OOM")
    );
    // Loading a stored script again must succeed despite the limit, because programs do that at every start.
    let sha = reader.run(&["SCRIPT", "LOAD", &script(3)]).await.text();
    assert_eq!(reader.run(&["EVALSHA_RO", &sha, "0"]).await, Reply::Int(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn command_rules_and_read_only_mode_cover_publish() {
    let (_server, mut admin, mut app) = with_user("~* &* +@all -@pubsub -time").await;
    for call in ["'publish', 'c', 'm'", "'spublish', 'c', 'm'", "'time'"] {
        let refused = eval(&mut app, &format!("return redis.call({call})")).await;
        assert!(refused.error().contains("no permissions to run"), "{call}");
        let check = format!("return redis.acl_check_cmd({call})");
        assert_eq!(eval(&mut app, &check).await, Reply::Null, "{call}");
        assert_eq!(eval(&mut admin, &check).await, Reply::Int(1), "{call}");
    }
    let publish = "return redis.call('publish', 'c', 'm')";
    assert_eq!(eval(&mut admin, publish).await, Reply::Int(0));
    assert!(
        admin
            .run(&["EVAL_RO", publish, "0"])
            .await
            .error()
            .contains("read-only")
    );
    let flagged = format!("#!lua flags=no-writes\n{publish}");
    assert!(
        eval(&mut admin, &flagged)
            .await
            .error()
            .contains("read-only")
    );
}

/// Blocks whichever thread asks for a random number while the lock is held for writing.
#[derive(Debug)]
struct Trap(Arc<RwLock<()>>, Arc<dyn Entropy>);

impl Entropy for Trap {
    fn next_u64(&self) -> u64 {
        drop(self.0.read());
        self.1.next_u64()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[allow(
    clippy::await_holding_lock,
    reason = "the lock is what blocks the server's thread"
)]
async fn a_stuck_resp_thread_makes_the_server_unready_and_does_not_prevent_a_stop() {
    let (lock, mut env) = (Arc::new(RwLock::new(())), Env::os(2));
    env.entropy = Arc::new(Trap(Arc::clone(&lock), env.entropy));
    let server = Running::start_with_env(env, tempfile::tempdir().unwrap(), |config| {
        config.drain_timeout = Duration::from_secs(1);
    })
    .await;
    let mut resp = connect(&server).await;
    assert_eq!(server.get("/readyz").await.status, 200);
    let stuck = lock.write();
    // A script draws its seed on the thread of its connection.
    resp.send(&encode(&[b"EVAL", b"return 1", b"0"])).await;
    let unready = async {
        while !server
            .get("/readyz")
            .await
            .text()
            .contains("[-]resp failed")
        {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(TIMEOUT, unready).await.expect("still ready");
    assert_eq!(server.get("/readyz").await.status, 503);
    let (stopped, _dir) = server.begin_stop();
    timeout(TIMEOUT, stopped)
        .await
        .expect("the script did not stop")
        .unwrap()
        .unwrap();
    drop(stuck);
}

/// `pairs` visits keys in the order of their hashes. If those collide, the order is the same for all such sets of keys.
#[tokio::test(flavor = "multi_thread")]
async fn strings_are_hashed_in_full() {
    let order = "local function order(len, at)
        local keys, visited = {}, {}
        for i = 1, 12 do
            keys[string.rep('k', at - 1) .. string.char(96 + i) .. string.rep('k', len - at)] = i
        end
        for _, i in pairs(keys) do visited[#visited + 1] = i end
        return table.concat(visited, ' ')
    end ";
    let like_redis = format!("{order} return order(100, 41)");
    let every_byte = format!(
        "{order} local seen = {{}}
        for _, len in ipairs({{129, 160, 191}}) do
            for at = 1, len do
                if seen[order(len, at)] then return len .. ' ' .. at end
                seen[order(len, at)] = true
            end
        end
        return 'all differ'"
    );
    // The first order is that of Redis 7.0.
    all_return(&[
        (&like_redis, "10 5 12 11 3 7 6 4 2 9 1 8"),
        (&every_byte, "all differ"),
    ])
    .await;
}
