//! Repeated `kill -9` of a server process while elements move between collections. After each restart, every element
//! must be in exactly one place, and the counters must match the moves.

use std::time::Duration;

use firn_io::rng::Rng;
use firn_testkit::http::Connection;
use firn_testkit::process::{Server, TestDir};
use serde_json::Value;

/// Enough elements that the lists, the set and the sorted set use subkeys, and can shrink below the inline limit again.
const ELEMENTS: usize = 200;
const SETTINGS: [&str; 4] = ["--memory", "8MiB", "--log-level", "warn"];

fn run(http: &mut Connection, commands: &str) -> std::io::Result<Value> {
    let reply = http.request("POST", "/v1/command", commands.as_bytes())?;
    assert_eq!(
        reply.status,
        200,
        "{}",
        String::from_utf8_lossy(&reply.body)
    );
    Ok(serde_json::from_slice(&reply.body).unwrap())
}

/// Moves elements until the server is gone. Returns the number of acknowledged moves.
fn moves(mut http: Connection, random: &mut Rng) -> u64 {
    let mut done = 0;
    loop {
        let (from, to) = if random.one_in(2) {
            ("a", "b")
        } else {
            ("b", "a")
        };
        // In one transaction, a script moves an element and records its location, and `INCR` counts the attempt.
        let script = "local it = redis.call('lmove', KEYS[1], KEYS[2], 'LEFT', 'RIGHT') \
                      if it then redis.call('zadd', 'moved', 'INCR', 1, it) redis.call('hset', 'where', it, KEYS[2]) \
                      return 1 end return 0";
        let commands = serde_json::json!([["EVAL", script, 2, from, to], ["INCR", "tries"],]);
        match run(&mut http, &commands.to_string()) {
            Ok(_) => done += 1,
            Err(_) => return done,
        }
    }
}

fn check(address: &str, acknowledged: u64) -> u64 {
    let mut http = Connection::open(address).unwrap();
    let state = r#"[["LRANGE","a",0,-1],["LRANGE","b",0,-1],["HGETALL","where"],["GET","tries"],
                    ["ZRANGE","moved",0,-1],["SCARD","all"]]"#;
    let state = run(&mut http, state).unwrap();
    let list = |at: usize| -> Vec<String> {
        let items = state["replies"][at].as_array().unwrap().iter();
        items
            .map(|item| item.as_str().unwrap().to_owned())
            .collect()
    };
    let (a, b) = (list(0), list(1));
    let mut all = [a.clone(), b.clone()].concat();
    all.sort();
    let mut wanted: Vec<String> = (0..ELEMENTS).map(|n| n.to_string()).collect();
    wanted.sort();
    assert_eq!(all, wanted, "an element is missing or duplicated");
    let locations = state["replies"][2].as_object().unwrap();
    for (element, list_name) in locations {
        let members = if list_name == "a" { &a } else { &b };
        assert!(members.contains(element), "{element} is not in {list_name}");
    }
    assert_eq!(list(4).len(), locations.len());
    assert_eq!(state["replies"][5], ELEMENTS);
    let attempts = state["replies"][3]
        .as_str()
        .map_or(0, |text| text.parse().unwrap());
    // The last move may have been applied without an acknowledgement.
    assert!(
        attempts == acknowledged || attempts == acknowledged + 1,
        "{attempts} of {acknowledged}"
    );
    attempts
}

#[test]
fn elements_are_neither_lost_nor_doubled() {
    let (test_dir, mut random, mut attempts) = (TestDir::new(), Rng::new(7), 0);
    for round in 0..6 {
        let server = Server::try_start(&test_dir.path("d"), &SETTINGS).unwrap();
        if round == 0 {
            let mut http = Connection::open(&server.address).unwrap();
            let numbers: Vec<Value> = (0..ELEMENTS).map(|n| n.to_string().into()).collect();
            for (name, key) in [("RPUSH", "a"), ("SADD", "all")] {
                let words = [vec![name.into(), key.into()], numbers.clone()].concat();
                run(&mut http, &Value::from(words).to_string()).unwrap();
            }
        } else {
            attempts = check(&server.address, attempts);
        }
        // Connect first: the kill may come before the thread runs.
        let http = Connection::open(&server.address).unwrap();
        let mut rng = Rng::new(random.next_u64());
        let mover = std::thread::spawn(move || moves(http, &mut rng));
        std::thread::sleep(Duration::from_millis(random.between(50, 400)));
        server.kill();
        attempts += mover.join().unwrap();
    }
    let server = Server::try_start(&test_dir.path("d"), &SETTINGS).unwrap();
    check(&server.address, attempts);
    server.kill();
}
