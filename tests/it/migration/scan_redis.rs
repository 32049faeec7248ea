//! `firn import redis://...` against real servers that refuse replication.

use std::io::Write as _;
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use firn_testkit::address::free_address;
use firn_testkit::certificates::{authority, issue};
use firn_testkit::resp::{Reply, bulk};
use firn_testkit::wait::until;

use super::follow::Follower;
use super::proxy::{proxy, proxy_with_interruption};
use super::servers::{Client, Detail, Firn, Redis, assert_same};

const HOSTED: &str = "--rename-command PSYNC no-psync --rename-command SYNC no-sync \
                      --rename-command REPLCONF no-replconf --rename-command CONFIG no-config";
/// A source with this latency counts as distant, and is asked for larger pages.
const DISTANT_LATENCY: Duration = Duration::from_millis(10);

/// Writes the keys `{prefix}0`, `{prefix}1` and so on.
pub(super) fn fill(client: &mut Client, prefix: &str, count: usize) {
    let pairs = Vec::from_iter((0..count).map(|n| format!("{prefix}{n} {n}")));
    client.run(&format!("MSET {}", pairs.join(" ")));
}

pub(super) fn port_of(address: &str) -> &str {
    address.rsplit(':').next().unwrap()
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn every_type_and_database_is_copied_without_replication() {
    // The server closes a connection for which it holds half of the large values. One round trip fits, even if a busy
    // machine makes the server seem distant.
    let mut redis = Redis::new(&format!(
        "{HOSTED} --rdbcompression no --client-output-buffer-limit normal 6mb 0 0"
    ));
    let firn = Firn::start("");
    let mut source = redis.start();
    for line in include_str!("fixtures/commands.txt").lines() {
        // Redis 7.0 has no expiry of hash fields.
        let reply = source.attempt(line);
        assert!(!matches!(reply, Reply::Error(_)) || line.starts_with("HPEXPIREAT"));
    }
    source.run("SELECT 0");
    source.load_library();
    source.call(&[b"SET", b"", b"no name"]);
    source.call(&[b"SET", b"\xff\r\n", b"\0"]);
    let large = "x".repeat(300_000);
    for n in 0..40 {
        source.run(&format!("SET large{n} {large}"));
    }
    source.run(&format!("RPUSH parts {}", [&large[..]; 5].join(" ")));
    let url = redis.url();

    firn.run(&format!("import {url} --dry-run"))
        .says(0, "would import");
    assert_eq!(firn.client().run("DBSIZE"), Reply::Int(0));
    let output = firn.run(&format!("import {url}"));
    assert!(!output.stderr.contains("retrying"), "{output:?}");
    output
        .says(0, "the source was not written during the copy")
        .says(0, "--resp-mode standalone");
    let expected = source.contents(Detail::Exact);
    assert_same(&expected, &firn.client().contents(Detail::Exact));

    firn.run(&format!("import {url}/3 --prefix three/"))
        .says(0, "database 0 was left out")
        .says(0, "imported 1 entries");
    assert_eq!(firn.client().run("GET three/string"), bulk("other"));
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn a_restricted_user_copies_what_it_may_and_learns_what_it_lacks() {
    let mut redis = Redis::new(HOSTED);
    let firn = Firn::start("");
    let mut source = redis.start();
    source.load_library();
    source.run("SET app:a 1 EX 100000; SET other 2; SELECT 2; SET app:b 3");
    let mut import = |rules: &str, flags: &str| {
        source.run(&format!("ACL SETUSER ada reset on >secret {rules}"));
        let output = firn.run(&format!(
            "import redis://ada:secret@{} {flags}",
            redis.address
        ));
        assert!(!output.stderr.contains("secret"), "{output:?}");
        output
    };
    import("~* +dump +pttl", "").says(4, "refused SCAN");
    import("~* +scan +pttl", "").says(4, "refused DUMP");
    import("~* +scan +dump", "").says(4, "refused PTTL");
    import("~* +scan +dump +pttl", "").says(4, "allow +info or +select");
    import("off", "").says(2, "WRONGPASS");
    assert_eq!(firn.client().run("DBSIZE"), Reply::Int(0));

    let least = "%R~app:* +scan +dump +pttl +select";
    import(least, "")
        .says(4, "key other: the source")
        .says(4, "run the command again");
    import(least, "--skip-bad").says(0, "1 bad entries skipped");
    import(least, "--match app:*")
        .says(0, "imported 2 entries")
        .says(0, "function libraries were left out")
        .says(0, "does not show whether it was written")
        .says(0, "--resp-mode standalone");
    let mut target = firn.client();
    assert_eq!(target.run("KEYS *").items(), [bulk("app:a")]);
    assert!(matches!(target.run("TTL app:a"), Reply::Int(1..=100_000)));
    assert_eq!(target.run("SELECT 2; GET app:b"), bulk("3"));
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn writes_during_the_copy_are_reported_and_lose_no_other_key() {
    let mut redis = Redis::new(HOSTED);
    let firn = Firn::start("");
    let mut source = redis.start();
    fill(&mut source, "kept", 700);
    fill(&mut source, "doomed", 300);
    let mut is_done = false;
    // The first page has been listed. Then keys vanish, and the table grows.
    let address = proxy(&redis.address, move |request| {
        if request.contains("SAMPLES") && !is_done {
            is_done = true;
            let doomed = Vec::from_iter((0..300).map(|n| format!("doomed{n}")));
            source.run(&format!("DEL {}", doomed.join(" ")));
            fill(&mut source, "new", 1_000);
        }
        true
    });
    firn.run(&format!("import redis://{address}"))
        .says(0, "listed keys were deleted")
        .says(0, "the source was written during the copy");
    let mut target = firn.client();
    assert_eq!(target.run("KEYS kept*").items().len(), 700);
    assert_eq!(target.run("KEYS doomed*").items(), []);
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn a_lost_connection_or_a_restart_loses_and_repeats_no_key() {
    let mut redis = Redis::new(HOSTED);
    let firn = Firn::start("");
    let mut source = redis.start();
    source.run("SELECT 1; ACL SETUSER blind on >secret ~* +@all -info");
    fill(&mut source, "key", 1_500);
    let server = redis.address.clone();
    let import = |url: String| {
        firn.client().run("FLUSHALL");
        let output = firn.run(&format!("import {url}"));
        assert_eq!(firn.client().run("SELECT 1; DBSIZE"), Reply::Int(1_500));
        output.says(0, "retrying").says(0, "imported 1,500 entries")
    };

    let address = proxy_with_interruption(&server, || false);
    let output = import(format!("redis://{address}"));
    assert!(!output.stderr.contains("scanning again"), "{output:?}");

    let distant = proxy(&server, |_| {
        std::thread::sleep(DISTANT_LATENCY);
        true
    });
    let address = proxy_with_interruption(&distant, || false);
    import(format!("redis://{address}"));

    let address = proxy_with_interruption(&server, || false);
    import(format!("redis://blind:secret@{address}/1 --ns db1"))
        .says(0, "does not show whether it has restarted");

    // The new process has the keys in another order.
    let redis = Arc::new(Mutex::new(redis));
    let shared = Arc::downgrade(&redis);
    let address = proxy_with_interruption(&server, move || {
        let redis = shared.upgrade().unwrap();
        let mut redis = redis.lock().unwrap();
        let client = Client::connect(&redis.address);
        redis.shut_down(client, "SAVE");
        redis.start();
        false
    });
    import(format!("redis://{address}")).says(0, "has restarted or was replaced");

    let shared = Arc::downgrade(&redis);
    let address = proxy_with_interruption(&server, move || {
        let redis = shared.upgrade().unwrap();
        let mut redis = redis.lock().unwrap();
        redis.kill();
        std::fs::remove_file(redis.file("dump.rdb")).unwrap();
        redis.start();
        false
    });
    firn.run(&format!("import redis://{address}"))
        .says(4, "has 0 keys instead of 1,500");
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn a_key_that_could_fill_the_source_is_read_only_on_request() {
    let mut redis = Redis::new("--maxmemory-policy allkeys-lru");
    let firn = Firn::start("");
    let mut source = redis.start();
    source.run("SET small 1; SETRANGE large 4000000 x");
    let info = source.run("INFO memory").text();
    let used = info
        .lines()
        .find_map(|line| line.strip_prefix("used_memory:"));
    let used: u64 = used.unwrap().parse().unwrap();
    source.run(&format!("CONFIG SET maxmemory {}", used + 3_000_000));
    let import = format!("import {}", redis.url());
    firn.run(&import)
        .says(4, "key large: it takes")
        .says(4, "--allow-evictions");
    firn.run(&format!("{import} --skip-bad"))
        .says(0, "1 bad entries skipped");
    assert_eq!(firn.client().run("KEYS *").items(), [bulk("small")]);
    assert_eq!(source.run("DBSIZE"), Reply::Int(2));
    firn.run(&format!("{import} --allow-evictions")).ok();
    assert_eq!(firn.client().run("STRLEN large"), Reply::Int(4_000_001));
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn a_source_is_copied_over_tls() {
    let firn = Firn::start("");
    let ca = authority(1);
    issue(firn.dir.dir.path(), &ca, &[&ca], "127.0.0.1");
    let dir = firn.dir.dir.path().display();
    let address = free_address();
    let mut redis = Redis::new(&format!(
        "--tls-port {} --tls-cert-file {dir}/node.crt --tls-key-file {dir}/node.key --tls-auth-clients no",
        port_of(&address)
    ));
    redis.start().run("SET a 1");
    firn.run(&format!("import rediss://{address} --source-ca ca.crt"))
        .ok();
    assert_eq!(firn.client().run("GET a"), bulk("1"));
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn a_cluster_is_copied_into_two_shards_although_a_slot_moves() {
    let shards =
        [(); 2].map(|()| Firn::start(&format!("--init-cluster --peer-addr {}", free_address())));
    let firn = &shards[0];
    let buses = [(); 3].map(|()| free_address());
    let mut nodes = buses.each_ref().map(|bus| {
        let port = port_of(bus);
        Redis::new(&format!("--cluster-enabled yes --cluster-port {port}"))
    });
    let mut clients = nodes.each_mut().map(Redis::start);
    let ids = clients
        .each_mut()
        .map(|client| client.run("CLUSTER MYID").text());
    // The tags b, c and a have the slots 3300, 7365 and 15495.
    let tags = ["{b}", "{c}", "{a}"];
    for (at, slots) in ["0 4999", "5000 9999", "10000 16383"].iter().enumerate() {
        let epoch = at + 1;
        clients[at].run(&format!(
            "CLUSTER SET-CONFIG-EPOCH {epoch}; CLUSTER ADDSLOTSRANGE {slots}"
        ));
    }
    for (from, to) in [(0, 1), (0, 2), (1, 2)] {
        let ports = [&nodes[to].address, &buses[to]].map(|address| port_of(address));
        clients[from].run(&format!("CLUSTER MEET 127.0.0.1 {}", ports.join(" ")));
    }
    for (client, tag) in clients.iter_mut().zip(tags) {
        until("the cluster is up", || {
            let info = client.run("CLUSTER INFO").text();
            info.contains("cluster_state:ok").then_some(())
        });
        fill(client, &format!("a{tag}"), 600);
        client.run(&format!("HSET a-hash{tag} f 1; HSET z-hash{tag} f 2"));
        client.load_library();
    }
    for shard in &shards {
        until("the shard has a leader", || {
            (shard.run("scan --count").code == 0).then_some(())
        });
    }
    firn.run("shards enable --yes").ok();
    firn.run(&format!("shards add {}", shards[1].node.http))
        .ok();
    firn.run("shards move --start m --to 1 --wait").ok();

    // The nodes are scanned in the order of their IDs. Keys leave the last one for the first.
    let first = (0..3).min_by_key(|&at| &ids[at]).unwrap();
    let last = (0..3).max_by_key(|&at| &ids[at]).unwrap();
    let slot = [3300, 7365, 15495][last];
    let import = format!("import {}", nodes[last].url());
    firn.run(&format!("{import} --one-shard --dry-run"))
        .says(0, "would import 603 entries");
    clients[first].run(&format!("CLUSTER SETSLOT {slot} IMPORTING {}", ids[last]));
    firn.run(&import)
        .says(3, &format!("is moving the slot {slot}"));
    clients[first].run(&format!("CLUSTER SETSLOT {slot} STABLE"));
    clients[last].run("ACL SETUSER blind on >secret ~* +@all -info -cluster");
    firn.run(&format!(
        "import redis://blind:secret@{}",
        nodes[last].address
    ))
    .says(4, "refused CLUSTER NODES");

    let port = port_of(&nodes[first].address).to_owned();
    let address = proxy_with_interruption(&nodes[last].address, move || {
        clients[first].run(&format!("CLUSTER SETSLOT {slot} IMPORTING {}", ids[last]));
        clients[last].run(&format!("CLUSTER SETSLOT {slot} MIGRATING {}", ids[first]));
        let keys = clients[last].run("KEYS *");
        let keys = Vec::from_iter(keys.items().iter().map(Reply::text)).join(" ");
        clients[last].run(&format!("MIGRATE 127.0.0.1 {port}  0 60000 KEYS {keys}"));
        for at in [first, last] {
            clients[at].run(&format!("CLUSTER SETSLOT {slot} NODE {}", ids[first]));
        }
        true
    });
    firn.run(&format!("import redis://{address}"))
        .says(0, "slots have moved")
        .says(0, "imported 1,807 entries")
        .says(0, "--resp-mode cluster");
    let mut target = shards[1].client();
    assert_eq!(target.run("KEYS *").items().len(), 1_806);
    for tag in tags {
        assert_eq!(target.run(&format!("HGET a-hash{tag} f")), bulk("1"));
        assert_eq!(target.run(&format!("HGET z-hash{tag} f")), bulk("2"));
    }
    assert_eq!(target.run("FCALL one 0"), Reply::Int(1));
}

/// Starts a server that has the keys `known` and `unknown`, of which the second has a type of a future Redis.
fn server_with_unknown_type() -> String {
    const UNKNOWN_TYPE: u8 = 99;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let dump = |body: &[u8]| {
        let payload = firn_rdb::payload::append_footer(body.to_vec());
        [
            format!("${}\r\n", payload.len()).as_bytes(),
            &payload,
            b"\r\n",
        ]
        .concat()
    };
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let input = std::io::BufReader::new(socket.try_clone().unwrap());
            let mut lines = std::io::BufRead::lines(input).map_while(Result::ok);
            while let Some(header) = lines.next() {
                let count: usize = header[1..].parse().unwrap();
                let words = Vec::from_iter(lines.by_ref().take(2 * count).skip(1).step_by(2));
                let reply = match Vec::from_iter(words.iter().map(String::as_str))[..] {
                    ["SCAN", ..] => b"*2\r\n+0\r\n*3\r\n+known\r\n+unknown\r\n+known\r\n".to_vec(),
                    ["PTTL", _] => b":-1\r\n".to_vec(),
                    ["DUMP", "unknown"] => dump(&[UNKNOWN_TYPE]),
                    ["DUMP", _] => dump(b"\0\x01v"),
                    _ => b"-ERR unknown command\r\n".to_vec(),
                };
                socket.write_all(&reply).unwrap();
            }
        }
    });
    address
}

#[test]
fn an_unknown_type_and_wrong_flags_are_named() {
    let firn = Firn::start("");
    let import = format!("import redis://{}", server_with_unknown_type());
    firn.run(&import)
        .says(2, "key unknown: cannot read value type 99")
        .says(2, "--skip-bad");
    firn.run(&format!("{import} --skip-bad"))
        .says(0, "imported 1 entries")
        .says(0, "if it is a node of a Redis Cluster");
    assert_eq!(firn.client().run("GET known"), bulk("v"));

    firn.run(&format!("{import} --skip 1"))
        .says(2, "without --skip");
    firn.run(&format!("{import} --format rdb"))
        .says(2, "not a URL");
    firn.run(&format!("{import} --ns shop")).says(2, "--db 0");
    firn.run(&format!("{import} --source-load 0"))
        .says(2, "--source-load");
    firn.run(&format!("{import} --cut-over"))
        .says(2, "put --follow before the URL");
    firn.run("import dump.rdb --match a")
        .says(2, "require a redis://");
    firn.run(&format!("import REDIS://{}", free_address()))
        .says(3, "the source 127.0.0.1:");
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn a_scan_of_redis_waits_for_the_end_of_a_follower_and_knows_the_targets_databases() {
    let mut redis = Redis::new("--databases 64");
    let firn = Firn::start("--databases 32");
    let mut source = redis.start();
    source.run("SELECT 20; RPUSH list a; SELECT 0");
    let mut follower = Follower::of(&firn, &redis.url());
    follower.catch_up(&mut source);
    assert!(!follower.log().contains("cannot select"));
    drop(follower);
    source.run("SELECT 20; RPUSH list b; SELECT 0");

    // The follower would push `b` again.
    let import = format!("import {}", redis.url());
    firn.run(&import).says(4, "has not been cut over");
    Follower::of(&firn, &format!("{} --cut-over", redis.url())).ends(0, "clients can use");
    assert_eq!(firn.client().run("SELECT 20; LLEN list"), Reply::Int(2));

    source.run("SELECT 40; SET far 1");
    let copied = firn
        .run(&format!("{import} --replace"))
        .says(0, "cannot select database 40");
    assert!(!copied.stderr.contains("database 20"), "{}", copied.stderr);
}
