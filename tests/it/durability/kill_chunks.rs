//! `kill -9` while large copies are written in chunks. After each restart the destination is one whole copy.

use std::sync::mpsc;

use firn_testkit::http::Connection;
use firn_testkit::process::{Server, TestDir};
use firn_testkit::wait::TIMEOUT;
use serde_json::{Value, json};

const ELEMENTS: usize = 200;

fn run(http: &mut Connection, command: &Value) -> std::io::Result<Value> {
    let reply = http.request("POST", "/v1/command", command.to_string().as_bytes())?;
    assert_eq!(reply.status, 200);
    Ok(serde_json::from_slice(&reply.body).unwrap())
}

#[test]
fn an_interrupted_copy_leaves_the_destination_intact() {
    let dir = TestDir::new();
    let fill = "for i = 1, ARGV[1] do redis.call('RPUSH', KEYS[1], KEYS[1]:rep(1e4)) end";
    let count = "local all, n = redis.call('LRANGE', 'copy', 0, -1), 0 \
                 for _, one in ipairs(all) do if one == all[1] then n = n + 1 end end return n";
    for round in 0..4 {
        let server = Server::start(&dir.path("d"), &["--log-level", "warn"]);
        let mut http = Connection::open(&server.address).unwrap();
        if round == 0 {
            for key in ["a", "b"] {
                run(&mut http, &json!(["EVAL", fill, 1, key, ELEMENTS])).unwrap();
            }
        } else {
            let counted = run(&mut http, &json!([["EVAL", count, 0], ["LLEN", "copy"]]));
            assert_eq!(counted.unwrap()["replies"], json!([ELEMENTS, ELEMENTS]));
        }
        // Two clients copy, so that one is partway when the other has finished.
        let (done, copies) = mpsc::channel();
        let copiers = ["a", "b"].map(|key| {
            let (mut http, done) = (Connection::open(&server.address).unwrap(), done.clone());
            std::thread::spawn(move || {
                while run(&mut http, &json!(["COPY", key, "copy", "REPLACE"])).is_ok() {
                    done.send(()).unwrap();
                }
            })
        });
        (0..=round).for_each(|_| copies.recv_timeout(TIMEOUT).unwrap());
        server.kill();
        copiers.into_iter().for_each(|one| one.join().unwrap());
    }
}
