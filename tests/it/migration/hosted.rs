//! Sources that the user cannot configure: their certificates, tokens, rules and proxies.

use std::fs;
use std::process::Command;

use firn_testkit::address::free_address;
use firn_testkit::certificates::{authority, issue};
use firn_testkit::process::child::succeed;
use firn_testkit::resp::{Reply, bulk};

use super::follow::Follower;
use super::proxy::{editing_proxy, proxy_with_interruption};
use super::scan_redis::{fill, port_of};
use super::servers::{Client, Detail, Firn, Redis, assert_same};

const MANUAL: &str = include_str!("../../../docs/reference/redis-sources.md");

/// The ACL rules in the row of the manual's table that begins with `task`.
fn rules_of(task: &str) -> String {
    let row = MANUAL
        .lines()
        .find(|line| line.starts_with(&format!("| {task}")));
    row.unwrap().split('`').nth(1).unwrap().replace("\\|", "|")
}

fn info_number(client: &mut Client, name: &str) -> u64 {
    let info = client.run("INFO").text();
    let line = info
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap().parse().unwrap()
}

/// Adds the user `name`, without the rules for commands that the server lacks.
fn add_user(source: &mut Client, name: &str, rules: &str) {
    source.run(&format!("ACL SETUSER {name} reset on >secret"));
    for rule in rules.split(' ') {
        if matches!(
            source.attempt(&format!("ACL SETUSER {name} {rule}")),
            Reply::Error(_)
        ) {
            assert_eq!(rule, "+client|no-touch");
        }
    }
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn the_rules_of_the_manual_and_the_least_ones_copy_redis_exactly_without_evictions() {
    let mut redis = Redis::new("--rdbcompression no --maxmemory-policy allkeys-lru");
    let mut source = redis.start();
    source.load_library();
    let large = vec![b'x'; 400_001];
    for n in 0..30 {
        let reply = source.call(&[b"SET", format!("large{n}").as_bytes(), &large]);
        assert_eq!(reply.text(), "OK");
    }
    let timed = b"for i = 1, 300 do redis.call('set', i, i, 'px', 5000000 + i) end";
    source.call(&[b"EVAL", timed, b"0"]);
    source.run("SELECT 2; SET other 1; SELECT 0");
    let expected = source.contents(Detail::Exact);
    let max = info_number(&mut source, "used_memory") + (4 << 20);
    source.run(&format!("CONFIG SET maxmemory {max}"));
    let url = format!("redis://ada:secret@{}", redis.address);
    let least = "~* +scan +dump +pttl +info +select +function|dump".to_owned();
    for (rules, is_slow) in [(rules_of("scan"), false), (least, true)] {
        add_user(&mut source, "ada", &rules);
        let firn = Firn::start("");
        let copied = firn.run(&format!("import {url} --source-load 100"));
        assert_eq!(copied.stderr.contains("one by one"), is_slow, "{copied:?}");
        copied.ok();
        firn.run(&format!("compare {url} --recheck 0")).ok();
        assert_same(&expected, &firn.client().contents(Detail::Exact));
        assert_eq!(info_number(&mut source, "evicted_keys"), 0);
    }

    source.run("CONFIG SET maxmemory 0");
    let firn = Firn::start("");
    add_user(
        &mut source,
        "ada",
        &format!("{} {}", rules_of("scan"), rules_of("check")),
    );
    let report = firn.run(&format!("import {url} --check"));
    assert!(
        report.text().contains("(ada)") && !report.text().contains("not checked"),
        "{report:?}"
    );
    add_user(&mut source, "ada", &rules_of("follow"));
    Follower::of(&firn, &format!("{url} --cut-over")).ends(0, "clients can use");
}

/// Starts a server with a TLS port, and returns its address.
fn start_with_tls(firn: &Firn, certificate: &str) -> (Redis, String) {
    let path = firn.dir.path(certificate);
    let path = path.display();
    let address = free_address();
    let mut redis = Redis::new(&format!(
        "--tls-port {} --tls-cert-file {path}.crt --tls-key-file {path}.key --tls-auth-clients no",
        port_of(&address)
    ));
    redis.start().run("SET a 1");
    (redis, address)
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn a_certificate_of_redis_is_accepted_by_its_name_or_pinned() {
    let firn = Firn::start("");
    let ca = authority(1);
    issue(firn.dir.dir.path(), &ca, &[&ca], "cache.example.net");
    let (_redis, address) = start_with_tls(&firn, "node");
    let import =
        |address: &str, flags: &str| firn.run(&format!("import rediss://{address} {flags}"));
    import(&address, "--source-ca ca.crt").says(2, "--source-name");
    import(
        &address,
        "--source-ca ca.crt --source-name other.example.net",
    )
    .says(2, "not valid for name");
    import(&address, "--source-pin ca.crt").says(2, "not among the pinned");
    import(
        &address,
        "--source-ca ca.crt --source-name cache.example.net",
    )
    .ok();

    // Without extensions, LibreSSL and OpenSSL before 3.2 write X.509 version 1.
    for line in [
        "req -newkey rsa:2048 -nodes -subj /CN=redis -keyout own.key -out own.csr",
        "x509 -req -sha256 -in own.csr -signkey own.key -days 2 -out own.crt",
    ] {
        succeed(
            Command::new("openssl")
                .args(line.split(' '))
                .current_dir(firn.dir.path("")),
        );
    }
    let (_redis, address) = start_with_tls(&firn, "own");
    import(&address, "--source-ca own.crt").says(2, "--source-pin");
    let both = ["node.crt", "own.crt"].map(|name| fs::read(firn.dir.path(name)).unwrap());
    fs::write(firn.dir.path("both.crt"), both.concat()).unwrap();
    import(&address, "--source-pin both.crt").ok();
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn the_nodes_of_a_redis_cluster_may_have_the_name_of_its_endpoint() {
    let firn = Firn::start("");
    let ca = authority(1);
    issue(firn.dir.dir.path(), &ca, &[&ca], "localhost");
    let dir = firn.dir.dir.path().display();
    let ports = [(); 2].map(|()| [(); 2].map(|()| port_of(&free_address()).to_owned()));
    let mut nodes = ports.each_ref().map(|[port, bus]| {
        Redis::new(&format!(
            "--cluster-enabled yes --cluster-port {bus} --tls-cluster yes --tls-port {port} --tls-auth-clients no \
             --tls-cert-file {dir}/node.crt --tls-key-file {dir}/node.key --tls-ca-cert-file {dir}/ca.crt"
        ))
    });
    let [mut first, mut second] = nodes.each_mut().map(Redis::start);
    first.run("CLUSTER SET-CONFIG-EPOCH 1; CLUSTER ADDSLOTSRANGE 0 9999");
    second.run("CLUSTER SET-CONFIG-EPOCH 2; CLUSTER ADDSLOTSRANGE 10000 16383");
    first.run(&format!("CLUSTER MEET 127.0.0.1 {}", ports[1].join(" ")));
    for (client, key) in [(&mut first, "b"), (&mut second, "a")] {
        firn_testkit::wait::until("the cluster is up", || {
            (client.attempt(&format!("SET {key} 1")).text() == "OK").then_some(())
        });
    }
    // The second node is listed by its address.
    firn.run(&format!(
        "import rediss://localhost:{} --source-ca ca.crt",
        ports[0][0]
    ))
    .says(0, "imported 2 entries");
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn a_token_for_redis_is_read_again_for_each_connection() {
    let mut redis = Redis::new("");
    let firn = Firn::start("");
    let mut source = redis.start();
    fill(&mut source, "key", 1_500);
    source.run("ACL SETUSER ada on >first ~* +@all");
    let file = firn.dir.path("token");
    fs::write(&file, "wrong\n").unwrap();
    let import = |address: &str| {
        firn.run(&format!(
            "import redis://ada@{address} --source-password-file token"
        ))
    };
    import(&redis.address).says(2, "WRONGPASS");

    fs::write(&file, "first\n").unwrap();
    let address = proxy_with_interruption(&redis.address, move || {
        source.run("ACL SETUSER ada resetpass >second");
        fs::write(&file, "second\n").unwrap();
        false
    });
    import(&address)
        .says(0, "retrying")
        .says(0, "imported 1,500 entries");
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn keys_of_redis_that_info_does_not_list_are_copied_and_compared() {
    let mut redis = Redis::new("");
    let firn = Firn::start("");
    redis.start().run("SET a 1; SELECT 3; SET b 2");
    let address = editing_proxy(
        &redis.address,
        |_| true,
        |reply| {
            while let Some(at) = reply.windows(3).position(|text| text == b"\ndb") {
                reply[at + 1] = b'#';
            }
        },
    );
    firn.run(&format!("compare redis://{address} --recheck 0"))
        .says(1, "2 differ");
    firn.run(&format!("import redis://{address}"))
        .says(0, "imported 2 entries");
    assert_eq!(firn.client().run("SELECT 3; GET b"), bulk("2"));
}
