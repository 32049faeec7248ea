//! Lua scripts that call every function of the sandbox with extreme arguments, on a real server.

use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use firn_io::Env;
use firn_io::checksum::xxh3_64;
use firn_io::fs::mem::MemFs;
use firn_io::rng::Rng;
use firn_server::config::Config;
use firn_server::serve::Server;
use firn_service::redis::script::function_names;

/// Time between two `PING`s of the other client while a script runs.
const PING_INTERVAL: Duration = Duration::from_millis(20);
/// A `PING` that takes longer is a finding.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// After this many `PING`s the script is killed. That takes the same path as the time limit, and saves ten seconds.
const PINGS_BEFORE_KILL: u32 = 10;
/// A script that has not ended after this many `PING`s is a finding.
const MAX_PINGS: u32 = 500;

/// Arguments, as Lua expressions. `r` is the first result of the previous call.
#[rustfmt::skip]
const ARGUMENTS: &[&str] = &[
    "nil", "true", "false", "r", "0", "1", "-1", "2", "0.5", "36", "255", "7999", "8000", "1e6", "1e9", "2^31-1", "2^31",
    "-2^31", "-2^31-1", "2^32", "2^53", "2^63", "-2^63", "1e308", "1/0", "-1/0", "0/0", "''", "'x'", "'#'", "'nan'",
    "'2147483648'", "'\\0'", "'\\27Lua'", "'%'", "'%s%q%99.99f%c%d'", "'%b()'", "'(.-)%1%1b'", "'.-.-.-.-.-.-b'",
    "'%0%0%1'", "'c0'", "'c2147483647'", "'!1073741824i32'", "'s'", "'collect'", "'step'", "'stop'", "'setpause'",
    "'set'", "'get'", "'rpush'", "'lrange'", "'publish'", "'\\221\\255\\255\\255\\255'", "'\\219\\255\\255\\255\\255'",
    "'while true do end'", "text('a', 1e3)", "text('a', 1e6)", "text('a', 3e7)", "text('\\0', 1e7)", "text('1', 1e6)",
    "text('b', 1e6)", "text('[', 1e6)", "text('{\"a\":', 1e5)", "text('(', 1e5)", "text('\\145', 1e6)",
    "text('%0', 1e5)", "'[' .. text('a', 1e6) .. ']*b'", "'if a then ' .. text('elseif a then ', 1e6) .. 'end'",
    "'return [' .. text('=', 1e7) .. '['", "{}", "{1, 2, 3}", "{'b', 1, {}}", "{[2^53] = 1}", "{[2^31 - 1] = 1}",
    "{err = text('e', 1e6)}", "list(1, 1e4)", "list(0.5, 1e6)", "list(text('a', 1e6), 1e5)", "sparse()", "cycle(1)",
    "cycle(8)", "nested(999)", "nested(1e5)", "hostile()", "_G", "string", "cjson.null", "forever", "recurse", "rawequal",
    "pcall", "error", "coroutine.yield", "function() return true end", "function() return 'x' end",
    "function() collectgarbage() return 'a' end", "coroutine.create(forever)", "coroutine.wrap(recurse)",
    "unpack(list('x', 7900))", "unpack(list(text('a', 1e7), 100))", "unpack(distinct(7900))",
];

/// Builders of the arguments.
const HELPERS: &str = "\
local r
local function text(s, n) return s:rep(n / 1e3):rep(1e3) end
local function list(v, n) local t = {} for i = 1, n do t[i] = v end return t end
local function distinct(n) local t = {} for i = 1, n do t[i] = 'k' .. i end return t end
local function sparse() local s = 'return {1,1,1,1,[5]=1' for i = 1, 27 do s = s .. ',[' .. 5 * 2^i .. ']=1' end
  return loadstring(s .. '}')() end
local function cycle(n) local t = {} for i = 1, n do t[i] = t end return t end
local function nested(n) local t = {} for i = 1, n do t = {t} end return t end
local function forever() while true do end end
local function recurse() return 1 + select(2, pcall(recurse)) end
local function hostile() return setmetatable({}, {__index = forever, __newindex = forever, __tostring = recurse,
  __call = forever, __concat = forever, __lt = forever, __mode = 'kv'}) end
";

/// Lua snippets that wrap a call. `@` is the placeholder for the call.
const CONTEXTS: &[&str] = &[
    "r = @",
    "r = select(2, pcall(function() return @ end))",
    "r = select(2, pcall(function() return @ end))",
    "for i = 1, 100 do r = select(2, pcall(function() return @ end)) end",
    "r = select(2, xpcall(function() return @ end, function(e) return @ end))",
    "r = select(2, coroutine.resume(coroutine.create(function() return @ end)))",
    "local function deep(n) if n > 0 then return select(2, pcall(deep, n - 1)) end return @ end r = deep(185)",
];

static FUNCTIONS: LazyLock<Vec<String>> =
    LazyLock::new(|| function_names().expect("an interpreter"));

/// One server for all inputs, with its data in memory.
static SERVER: LazyLock<(tokio::runtime::Runtime, SocketAddr)> = LazyLock::new(|| {
    let env = Env {
        fs: Arc::new(MemFs::new()),
        ..Env::os(1)
    };
    let config = Config {
        data_dir: "/data".into(),
        http: "127.0.0.1:0".into(),
        resp: Some("127.0.0.1:0".into()),
        memory_bytes: 64 << 20,
        ..Config::default()
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let server = runtime
        .block_on(Server::start_in(env, config))
        .expect("a server");
    let address = server.resp_addr().expect("a RESP port");
    runtime.spawn(server.run(std::future::pending()));
    (runtime, address)
});

fn pick<'a, T>(rng: &mut Rng, all: &'a [T]) -> &'a T {
    &all[rng.index(all.len())]
}

/// A script of up to three calls. The input seeds the choices, so that every mutation reaches all functions equally.
fn source(data: &[u8]) -> String {
    let (mut rng, mut source) = (Rng::new(xxh3_64(data)), HELPERS.to_owned());
    for _ in 0..=rng.index(3) {
        let (function, context) = (pick(&mut rng, &FUNCTIONS), pick(&mut rng, CONTEXTS));
        let mut arguments: Vec<_> = (0..rng.index(5))
            .map(|_| *pick(&mut rng, ARGUMENTS))
            .collect();
        // Most functions give up at once if their first argument has the wrong type.
        let starts: &[&str] = match function.split('.').next() {
            Some("string" | "struct" | "loadstring") => &["'", "text"],
            Some("table" | "unpack") => &["{", "list", "sparse", "cycle"],
            _ => &[""],
        };
        while let Some(first) = arguments.first_mut()
            && !starts.iter().any(|start| first.starts_with(start))
            && rng.index(100) > 0
        {
            *first = ARGUMENTS[rng.index(ARGUMENTS.len())];
        }
        let call = format!("{function}({})", arguments.join(", "));
        writeln!(source, "do {} end", context.replace('@', &call))
            .expect("writing to a String cannot fail");
    }
    source + "return r"
}

struct Client(BufReader<TcpStream>);

impl Client {
    fn connect() -> Self {
        Self(BufReader::new(
            TcpStream::connect(SERVER.1).expect("the server listens"),
        ))
    }

    fn send(&mut self, words: &[&str]) {
        let mut request = format!("*{}\r\n", words.len());
        for word in words {
            write!(request, "${}\r\n{word}\r\n", word.len())
                .expect("writing to a String cannot fail");
        }
        self.0
            .get_mut()
            .write_all(request.as_bytes())
            .expect("the server reads");
    }

    /// Whether a reply begins within the timeout.
    fn has_reply(&mut self, timeout: Duration) -> bool {
        self.0
            .get_ref()
            .set_read_timeout(Some(timeout))
            .expect("a timeout");
        match self.0.fill_buf() {
            Ok([]) => panic!("the server closed the connection"),
            Ok(_) => true,
            Err(error) if error.kind() == ErrorKind::WouldBlock => false,
            Err(error) => panic!("{error}"),
        }
    }

    /// Reads one whole RESP2 reply.
    fn skip_reply(&mut self) {
        let mut missing = 1;
        while missing > 0 {
            assert!(self.has_reply(PING_TIMEOUT), "no complete reply in time");
            let mut line = Vec::new();
            self.0.read_until(b'\n', &mut line).expect("a line");
            let len = String::from_utf8_lossy(&line[1..])
                .trim_end()
                .parse::<u64>();
            missing -= 1;
            match (line[0], len) {
                (b'*', Ok(len)) => missing += len,
                (b'$', Ok(len)) => {
                    let skipped =
                        std::io::copy(&mut (&mut self.0).take(len + 2), &mut std::io::sink());
                    assert_eq!(skipped.expect("a string"), len + 2);
                }
                (b'*' | b'$' | b'+' | b'-' | b':', _) => {}
                _ => panic!("not RESP: {}", line.escape_ascii()),
            }
        }
    }

    fn run(&mut self, words: &[&str]) {
        self.send(words);
        self.skip_reply();
    }
}

/// The input chooses functions and arguments. The script must end with a well-formed reply, and another client's `PING`
/// must be answered while it runs.
///
/// A crash of the process saves no input. With the variable `FIRN_FUZZ_TRACE` each script is printed before it runs.
pub fn script(data: &[u8]) {
    let source = source(data);
    if std::env::var_os("FIRN_FUZZ_TRACE").is_some() {
        eprintln!("{}", &source[HELPERS.len()..]);
    }
    let (mut client, mut other) = (Client::connect(), Client::connect());
    client.send(&["EVAL", &source, "0"]);
    let mut pings = 0;
    while !client.has_reply(PING_INTERVAL) {
        other.run(&["PING"]);
        pings += 1;
        assert!(pings < MAX_PINGS, "the script cannot be stopped:\n{source}");
        if pings >= PINGS_BEFORE_KILL {
            other.run(&["SCRIPT", "KILL"]);
        }
    }
    client.skip_reply();
    other.run(&["FLUSHALL"]);
}
