//! The CPU time of searches, beside the shell of SQLite. Both parse each query, and send the hits to this process.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::Result;
use crate::bench::options::{Build, Options};
use crate::bench::results::{CPU, DISK_SPACE, Results};
use crate::bench::session::{Protocol, key};
use crate::bench::systems::{Kind, SQLITE, Settings, System};
use crate::client::{Client, encode, encode_words, scatter};
use crate::server::ThreadTimes;

const DOCUMENTS: u64 = 30_000;
const DOCUMENTS_PER_WRITE: usize = 200;
const HITS: usize = 10;
const VOCABULARY: f64 = 30_000.0;
const TITLE_BYTES: usize = 60;
const TEXT_BYTES: usize = 900;
/// FirnDB builds and updates an index in the background, and has begun after this time.
const INDEXING_DELAY: Duration = Duration::from_secs(1);
const INSERT: &str = "inserting a document";
const INDEX: &str = "its index";

const CREATE_INDEX: &str =
    "FT.CREATE posts SCHEMA state TAG author TAG time NUMERIC SORTABLE title TEXT text TEXT";
const CREATE_TABLES: &str = "
    PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF; PRAGMA temp_store = MEMORY; PRAGMA cache_size = 65536;
    CREATE TEMP TABLE input (name, state, author, time, title, text);
    CREATE TABLE posts (name UNIQUE, state, author, time, title, text);
    CREATE INDEX by_state ON posts (state);
    CREATE INDEX by_author ON posts (author);
    CREATE INDEX by_time ON posts (time);
    CREATE VIRTUAL TABLE by_word USING fts5 (title, text, content = posts, tokenize = porter);";
const INSERT_INPUT: &str = "
    BEGIN;
    INSERT INTO posts (rowid, name, state, author, time, title, text) SELECT time, * FROM input;
    INSERT INTO by_word (rowid, title, text) SELECT time, title, text FROM input;
    COMMIT;";

/// Invented words, whose frequencies follow Zipf's law.
fn prose(seed: u64, bytes: usize) -> String {
    const SYLLABLES: [&str; 16] = [
        "ba", "cor", "di", "fen", "gu", "hal", "jo", "kir", "lu", "mon", "na", "pol", "ri", "sut",
        "to", "vam",
    ];
    const STEPS: u64 = 1 << 20;
    let mut text = String::new();
    while text.len() < bytes {
        let share = scatter(seed * STEPS + text.len() as u64, STEPS) as f64 / STEPS as f64;
        let mut rank = VOCABULARY.powf(share) as usize;
        while rank > 0 {
            text += SYLLABLES[rank % SYLLABLES.len()];
            rank /= SYLLABLES.len();
        }
        text.push(' ');
    }
    text
}

/// The key, and the fields in the order of the schema.
type Document = [String; 6];

fn document(number: u64) -> Document {
    let state = if number.is_multiple_of(2) {
        "draft"
    } else {
        "sent"
    };
    let word = if number.is_multiple_of(5) {
        "glacier"
    } else {
        ""
    };
    [
        key(number),
        state.to_owned(),
        format!("a{}", number / HITS as u64),
        number.to_string(),
        prose(2 * number, TITLE_BYTES),
        prose(2 * number + 1, TEXT_BYTES) + word,
    ]
}

struct Search {
    name: &'static str,
    total: u64,
    request: Vec<u8>,
    sql: String,
}

fn searches(count: u64) -> Result<Vec<Search>> {
    let search = |name, total, query: &[&str], from: &str, order: &str| {
        let mut request = Vec::new();
        encode_words(&mut request, &[&["FT.SEARCH", "posts"], query].concat())?;
        let sql =
            format!("SELECT count(*) FROM {from}; SELECT * FROM {from} {order} LIMIT {HITS};");
        Ok(Search {
            name,
            total,
            request,
            sql,
        })
    };
    let half = count / 2;
    let later = format!("@time:[{half} +inf]");
    let later_rows = format!("posts WHERE time >= {half}");
    Result::from_iter([
        search("the first page", count, &["*"], "posts", ""),
        search(
            "the newest ten",
            count,
            &["*", "SORTBY", "time", "DESC"],
            "posts",
            "ORDER BY time DESC",
        ),
        search(
            "a common tag",
            half,
            &["@state:{sent}"],
            "posts WHERE state = 'sent'",
            "",
        ),
        search(
            "a common word",
            count / 5,
            &["glacier"],
            "by_word('glacier')",
            "ORDER BY rank",
        ),
        search(
            "a rare tag",
            HITS as u64,
            &["@author:{a42}"],
            "posts WHERE author = 'a42'",
            "",
        ),
        search("a wide range", half, &[&later], &later_rows, ""),
    ])
}

/// The CPU time that a process takes for one call, in seconds.
fn cost(pid: u32, time: Duration, call: &mut dyn FnMut() -> Result) -> Result<f64> {
    call()?;
    let before = ThreadTimes::of(pid)?;
    let began = Instant::now();
    let mut calls = 0;
    while calls == 0 || began.elapsed() < time {
        call()?;
        calls += 1;
    }
    Ok((ThreadTimes::of(pid)?.since(&before) / calls).as_secs_f64())
}

fn firn_turn(
    build: &Build,
    documents: &[Document],
    options: &Options,
    results: &mut Results,
) -> Result {
    let firn = System::start(Kind::Firn(build, Protocol::Resp), Settings::buffered())?;
    let server = &firn.nodes[0];
    let mut client = Client::connect(&server.resp)?;
    client.pipeline(&[CREATE_INDEX.into()])?;
    sleep(INDEXING_DELAY);
    let before = firn.cpu_times()?;
    for chunk in documents.chunks(DOCUMENTS_PER_WRITE) {
        let mut request = Vec::new();
        for [key, state, author, time, title, text] in chunk {
            encode_words(
                &mut request,
                &[
                    "HSET", key, "state", state, "author", author, "time", time, "title", title,
                    "text", text,
                ],
            )?;
        }
        client.exchange(&request, chunk.len())?;
    }
    sleep(INDEXING_DELAY);
    firn.settle()?;
    // `FT.INFO` counts only files.
    firn.flush()?;
    let inserting = firn.cpu_since(&before)?;
    for search in searches(documents.len() as u64)? {
        let head = format!("*{}\r\n:{}\r\n", 1 + 2 * HITS, search.total);
        let cpu = cost(server.pid(), options.turn() / 4, &mut || {
            if !client
                .exchange(&search.request, 1)?
                .starts_with(head.as_bytes())
            {
                return Err(format!("FirnDB miscounts {}", search.name).into());
            }
            Ok(())
        })?;
        results.add(search.name, CPU, &firn.name, cpu);
    }
    let info = String::from_utf8(client.exchange(&encode(&["FT.INFO posts".into()])?, 1)?)?;
    let mut lines = info
        .lines()
        .skip_while(|line| !line.ends_with("total_index_disk_sz_mb"));
    let mebibytes: f64 = lines.nth(2).ok_or("FT.INFO has no size")?.parse()?;
    if mebibytes == 0.0 {
        return Err("FirnDB has not written its index".into());
    }
    let count = documents.len() as f64;
    results.add(INSERT, CPU, &firn.name, inserting.as_secs_f64() / count);
    results.add(
        INDEX,
        DISK_SPACE,
        &firn.name,
        mebibytes * f64::from(1 << 20) / count,
    );
    Ok(())
}

/// Ends at its first error, or when dropped.
struct Shell {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Shell {
    fn start(file: &std::path::Path) -> Result<Self> {
        let mut command = Command::new(SQLITE.program);
        command
            .args(["-batch", "-bail", "-init", "/dev/null"])
            .arg(file);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = BufReader::new(child.stdout.take().ok_or("no output")?);
        Ok(Self { child, output })
    }

    fn rows(&mut self, sql: &str) -> Result<Vec<String>> {
        const END: &str = "end";
        let input = self.child.stdin.as_mut().ok_or("no input")?;
        input.write_all(format!("{sql} SELECT '{END}';\n").as_bytes())?;
        let mut rows = Vec::new();
        for line in (&mut self.output).lines() {
            match line? {
                line if line == END => return Ok(rows),
                line => rows.push(line),
            }
        }
        Err("sqlite3 failed; it needs FTS5 and dbstat".into())
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn sqlite_turn(documents: &[Document], options: &Options, results: &mut Results) -> Result {
    let dir = tempfile::tempdir()?;
    let mut shell = Shell::start(&dir.path().join("posts"))?;
    let pid = shell.child.id();
    shell.rows(CREATE_TABLES)?;
    let mut inserting = Duration::ZERO;
    for chunk in documents.chunks(DOCUMENTS_PER_WRITE) {
        // A program would bind these values, so parsing them is not measured.
        let rows = chunk.iter().map(|[key, state, author, time, title, text]| {
            format!("('{key}', '{state}', '{author}', {time}, '{title}', '{text}')")
        });
        let rows = Vec::from_iter(rows).join(",");
        shell.rows(&format!(
            "DELETE FROM input; INSERT INTO input VALUES {rows};"
        ))?;
        let before = ThreadTimes::of(pid)?;
        shell.rows(INSERT_INPUT)?;
        inserting += ThreadTimes::of(pid)?.since(&before);
    }
    for search in searches(documents.len() as u64)? {
        let cpu = cost(pid, options.turn() / 4, &mut || {
            let rows = shell.rows(&search.sql)?;
            if rows.len() != 1 + HITS || rows[0] != search.total.to_string() {
                return Err(format!("SQLite miscounts {}", search.name).into());
            }
            Ok(())
        })?;
        results.add(search.name, CPU, SQLITE.name, cpu);
    }
    let bytes = shell.rows("SELECT sum(pgsize) FROM dbstat WHERE name GLOB 'by_*';")?;
    let count = documents.len() as f64;
    results.add(INSERT, CPU, SQLITE.name, inserting.as_secs_f64() / count);
    results.add(
        INDEX,
        DISK_SPACE,
        SQLITE.name,
        bytes.concat().parse::<f64>()? / count,
    );
    Ok(())
}

pub(super) fn run(options: &Options, results: &mut Results) -> Result {
    let documents = Vec::from_iter((0..options.sized(DOCUMENTS)).map(document));
    for _ in 0..options.rounds {
        for build in options.builds() {
            firn_turn(build, &documents, options, results)?;
        }
        sqlite_turn(&documents, options, results)?;
    }
    Ok(())
}
