//! Clones, replacements and fences, with real processes.

use std::path::Path;
use std::process::Command;

use firn_testkit::certificates::{authority, issue};
use firn_testkit::process::{Node, ProcessOutput, TestDir, child, wait_until_all_ready};
use firn_testkit::wait::until;

fn firn(test_dir: &TestDir, line: &str) -> ProcessOutput {
    test_dir.run(&Vec::from_iter(line.split(' ')))
}

fn start(test_dir: &TestDir, name: &str, flags: &[&str]) -> Node {
    let mut node = Node::new(test_dir, name);
    node.flags(flags);
    node.start();
    node.wait_until_ready();
    node
}

#[test]
fn the_status_of_a_clone_says_so() {
    let test_dir = TestDir::new();
    let mut original = start(&test_dir, "original", &["--init-cluster"]);
    original.put("a", b"1");
    original.stop();
    firn(&test_dir, "cluster clone --data-dir original copied").ok();
    original.start();
    original.wait_until_ready();
    firn(&test_dir, &format!("backup b --server {}", original.http)).ok();
    firn(&test_dir, "restore b restored --clone").ok();

    let founder = start(&test_dir, "copied", &["--init-cluster"]);
    let joiner = start(&test_dir, "joiner", &["--join", &founder.http]);
    let mut standalone = Node::standalone(&test_dir, "restored");
    standalone.start_listening(&[]);
    firn(&test_dir, "put a 1 --data-dir never-backed-up").ok();
    firn(&test_dir, "cluster clone --data-dir never-backed-up plain").ok();
    firn(&test_dir, "backup own-backups --data-dir plain").ok();
    let mut plain = Node::standalone(&test_dir, "plain");
    plain.start_listening(&[]);
    for clone in [&founder, &joiner, &standalone, &plain] {
        until("the status does not say that this is a clone", || {
            (clone.json("/v1/status")["is_clone"] == true).then_some(())
        });
    }
    assert_eq!(original.json("/v1/status").get("is_clone"), None);
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_replacement_asks_again_at_its_start_and_fences_a_quorum_only_by_force() {
    let test_dir = TestDir::new();
    let mut old = start(&test_dir, "old", &["--init-cluster"]);
    old.put("a", b"1");
    firn(&test_dir, &format!("backup b --server {}", old.http)).ok();
    firn(&test_dir, "restore b clone").says(0, "this is a clone");
    firn(&test_dir, "backup b --data-dir clone").says(2, "is a clone of store");
    firn(&test_dir, "verify --data-dir clone").ok();
    firn(&test_dir, "restore b refused --replace").says(4, "still has a quorum");
    old.stop();
    firn(&test_dir, "restore b unstated").says(0, "replaces the original");
    firn(&test_dir, "restore b new --replace").ok();
    firn(&test_dir, "restore b successor").ok();
    firn(&test_dir, "backup b --data-dir successor").ok();
    old.start();
    old.put("late", b"2");
    let unstated = start(&test_dir, "unstated", &["--init-cluster"]);
    assert_eq!(unstated.json("/v1/cluster")["predecessors"].get(0), None);
    firn(&test_dir, &format!("backup b --server {}", unstated.http)).says(2, "is a clone of store");
    let mut new = Node::new(&test_dir, "new");
    new.flags(&["--init-cluster"]);
    assert!(new.start_refused().contains("fenced (original_serves)"));

    // The old node knows no address of the new one.
    firn(&test_dir, "cluster resume --data-dir new --force").ok();
    new.start();
    assert_eq!(old.wait_for_exit(), Some(6));
    assert!(
        firn(&test_dir, "cluster state --data-dir old")
            .fails(3)
            .text()
            .contains("fenced (replaced)")
    );
    let kept = firn(&test_dir, "cluster rejoin --data-dir old --yes").fails(0);
    old.flags(&["--join", &new.http]);
    old.start();
    wait_until_all_ready([&old, &new], 2);
    assert_eq!(old.get("a"), b"1");
    assert_eq!(
        test_dir
            .run(&["get", "late", "--data-dir", kept.text().trim()])
            .ok(),
        b"2"
    );
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_standby_administers_with_its_own_secret_and_its_backups_have_the_time_of_its_data() {
    let test_dir = TestDir::new();
    let token = test_dir.path("token");
    std::fs::write(&token, "a token of 16 bytes or more").unwrap();
    let common = [
        "--access-control",
        "--join-token-file",
        token.to_str().unwrap(),
    ];
    let mut voter = start(
        &test_dir,
        "voter",
        &[&common[..], &["--init-cluster"]].concat(),
    );
    let own = [
        "--standby",
        "--join",
        &voter.http,
        "--cluster-request-timeout",
        "3s",
    ];
    let mut standby = start(&test_dir, "standby", &[&common[..], &own].concat());
    let login = format!(
        "--server {} --user admin --password-file standby/admin-secret",
        standby.http
    );
    for command in ["cluster upgrade --yes", "cluster check", "put a 1"] {
        until(command, || {
            (firn(&test_dir, &format!("{command} {login}")).code == 0).then_some(())
        });
    }
    until("the standby does not catch up", || {
        standby.saved_state()["standby_ms"]
            .as_u64()
            .filter(|ms| *ms > 0)
    });
    // The command has no join token.
    standby.stop();
    firn(&test_dir, "cluster recover --data-dir standby --yes").says(4, "firn cluster clone");
    voter.kill();
    let lost_ms = firn_io::Env::os(1).clock.unix_ms();
    firn(&test_dir, "backup b --data-dir standby").says(0, "as of");
    standby.start_listening(&[]);
    firn(&test_dir, &format!("backup b {login}")).says(0, "cut off");
    let checkpoint = firn(&test_dir, &format!("checkpoint late {login}")).says(0, "may lack");
    test_dir
        .run(&["backup", "b", "--data-dir", checkpoint.text().trim()])
        .ok();
    let listed: serde_json::Value =
        serde_json::from_slice(&firn(&test_dir, "backup list b --format json").ok()).unwrap();
    for at in 0..3 {
        assert!(
            listed[at]["time_ms"].as_u64().unwrap() <= lost_ms,
            "{listed}"
        );
    }
    standby.kill();
    firn(&test_dir, "cluster recover --data-dir standby --yes").says(0, "If they are only cut off");
    firn(&test_dir, "cluster clone --data-dir standby drill").ok();
    let drill = start(
        &test_dir,
        "drill",
        &[&common[..], &["--init-cluster"]].concat(),
    );
    assert_eq!(drill.saved_state()["predecessors"].get(0), None);
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_lost_shard_is_restored_without_touching_a_live_key() {
    let test_dir = TestDir::new();
    let backups = format!("--backup-to={}", test_dir.path("b").display());
    let flags = [
        "--init-cluster",
        &backups,
        "--backup-lag=1s",
        "--cluster-request-timeout=3s",
    ];
    let first = start(&test_dir, "first", &flags);
    let mut lost = start(&test_dir, "lost", &flags);
    let store = |line: &str| firn(&test_dir, &format!("{line} --server {}", first.http));
    store("shards enable --yes").ok();
    store(&format!("shards add {}", lost.http)).ok();
    store("put z old --ns other").ok();
    store("shards move --start cart:5 --end cart:8 --to 1 --wait").ok();
    store("shards move --ns other --start 6d00 --key-encoding hex --to 1 --wait").ok();
    for key in ["cart:1", "cart:6", "cart:9", "cart:7"] {
        first.put(key, b"old");
    }
    until("the backups lack a key", || {
        firn(&test_dir, "restore b --data-dir probe");
        (firn(&test_dir, "get cart:7 --data-dir probe").code == 0).then_some(())
    });
    store("shards restore 1 b --yes").says(2, "answers");
    lost.kill();
    first.put("cart:1", b"new");
    store("del cart:9").ok();
    store("shards restore 1 b --yes").says(0, r#""cart:5" to "cart:8""#);
    assert_eq!(store("get z --ns other").ok(), b"old");
    assert_eq!(first.get("cart:7"), b"old");
    // As after an interruption.
    store("del cart:6").ok();
    first.put("cart:7", b"new");
    store("shards restore 1 b --yes").says(4, "pass --resume");
    store("get cart:6").fails(1);
    store("shards restore 1 b --yes --resume").ok();
    assert_eq!(
        ["cart:1", "cart:6", "cart:7"].map(|key| first.get(key)),
        [b"new", b"old", b"new"]
    );
    store("get cart:9").fails(1);

    // Its directory turns up again.
    firn(&test_dir, "cluster clone --data-dir lost clone").says(0, "only the keys of shard 1");
    start(&test_dir, "clone", &["--init-cluster"]).put("cart:1", b"drill");
    assert_eq!(first.get("cart:1"), b"new");
    let kept = firn(&test_dir, "cluster rejoin --data-dir lost --yes").fails(0);
    assert_eq!(
        test_dir
            .run(&["get", "cart:7", "--data-dir", kept.text().trim()])
            .ok(),
        b"old"
    );
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn the_backups_of_a_copy_never_pass_for_those_of_its_original() {
    let test_dir = TestDir::new();
    let run = |line: &str| firn(&test_dir, line);
    let mut original = start(&test_dir, "original", &["--init-cluster"]);
    original.put("a", b"1");
    run(&format!("backup b --server {}", original.http)).ok();
    run("restore b clone --clone").ok();
    let mut clone = start(&test_dir, "clone", &["--init-cluster"]);
    clone.put("a", b"drill");
    run(&format!("backup b --server {}", clone.http)).says(2, "is a clone of store");
    run(&format!("backup own --server {}", clone.http)).ok();
    clone.stop();
    run("cluster clone --data-dir clone second").ok();
    run("restore own restored").ok();
    for dir in ["clone", "second", "restored"] {
        run(&format!("backup b --data-dir {dir}")).says(2, "is a clone of store");
    }
    run("restore b real").ok();
    assert_eq!(run("get a --data-dir real").ok(), b"1");

    // What replaces a staging store must not aim at the original, which has a quorum.
    original.stop();
    run("checkpoint staging --data-dir original").ok();
    original.start();
    original.wait_until_ready();
    start(&test_dir, "staging", &["--init-cluster"]).stop();
    run("backup staged --data-dir staging").ok();
    run("restore staged successor --replace").ok();
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn restores_spare_what_has_survived_the_loss_of_a_shard() {
    let test_dir = TestDir::new();
    let run = |line: &str| firn(&test_dir, line);
    let backups = format!("--backup-to={}", test_dir.path("b").display());
    let flags = [
        "--init-cluster",
        &backups,
        "--backup-lag=1s",
        "--cluster-request-timeout=3s",
    ];
    let first = start(&test_dir, "first", &flags);
    let mut lost = start(&test_dir, "lost", &flags);
    let store = |line: &str| run(&format!("{line} --server {}", first.http));
    let put_and_back_up = |key: &str| {
        first.put(key, b"1");
        until("the backups lack a key", || {
            run("restore b --data-dir probe --newer-keys keep");
            (run(&format!("get {key} --data-dir probe")).code == 0).then_some(())
        });
    };
    store("shards enable --yes").ok();
    store(&format!("shards add {}", lost.http)).ok();
    store("shards move --start m --to 1 --wait").ok();
    first.put("x", b"1");
    put_and_back_up("n");
    let clock = firn_io::Env::os(1).clock;
    let at_ms = clock.unix_ms().next_multiple_of(1_000);
    until("the clock stands still", || {
        (clock.unix_ms() > at_ms).then_some(())
    });
    let at = firn_backup::catalog::utc(at_ms)
        .replace(" UTC", "Z")
        .replace(' ', "T");
    store("shards move --start w --to 0 --wait").ok();
    store("del x").ok();
    put_and_back_up("o");
    lost.kill();

    run("restore b new --replace --allow-older").says(4, "still has a quorum");
    run("cluster state --data-dir new/shard-1").fails(3);
    run("restore b unstated --allow-older").ok();
    std::fs::rename(test_dir.path("unstated/shard-1"), test_dir.path("part")).unwrap();
    let mut part = Node::new(&test_dir, "part");
    part.start_listening(&["--init-cluster"]);
    assert!(part.saved_state()["clone_of"].is_string());
    part.kill();
    for _ in 0..2 {
        store(&format!("shards restore 1 b --yes --resume --at {at}")).says(0, r#""m" to "w""#);
        assert_eq!(first.get("n"), b"1");
        store("get x").fails(1);
        store("del n").ok();
    }
}

/// The new shard calls the first node moments after that has become a shard itself.
#[test]
#[ignore = "slow: cargo xtask test"]
fn a_new_shard_does_not_fence_the_node_that_adds_it() {
    for _ in 0..3 {
        let test_dir = TestDir::new();
        let [first, second] =
            ["first", "second"].map(|name| start(&test_dir, name, &["--init-cluster"]));
        let body = format!(r#"{{"address":"{}"}}"#, second.http);
        for (target, body) in [("/v1/shards/enable", "{}"), ("/v1/shards/add", &body)] {
            let reply = first.request("POST", target, body.as_bytes());
            assert!(reply.status < 300, "{reply:?}");
        }
        until("the shard is not saved", || {
            first.saved_state()["shards"].get("1").map(drop)
        });
        assert!(first.saved_state()["fence"].is_null());
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn clusters_with_one_setting_have_ids_of_their_own() {
    let test_dir = TestDir::new();
    let setting = "--cluster-id=0123456789abcdef";
    let [mut first, second] =
        ["first", "second"].map(|name| start(&test_dir, name, &[setting, "--init-cluster"]));
    let id = |node: &Node| node.json("/v1/cluster")["cluster"].clone();
    assert_ne!(id(&first), id(&second));
    let mut joiner = Node::new(&test_dir, "joiner");
    joiner.flags(&[
        setting,
        "--join",
        &format!("{},{}", first.http, second.http),
    ]);
    joiner.start();
    joiner.wait_for_readyz_text("set cluster_id to one of those IDs");
    joiner.flags(&[setting, "--join", &second.http]);
    for _ in 0..2 {
        joiner.kill();
        joiner.start();
        joiner.wait_until_ready();
        assert_eq!(id(&joiner), id(&second));
    }

    // A script knows only the setting, and may run again.
    first.stop();
    let recover = "cluster recover --data-dir first --if-cluster 0123456789abcdef --yes";
    for is_repeated in [false, true] {
        let output = firn(&test_dir, recover);
        assert_eq!(output.stderr.contains("nothing was changed"), is_repeated);
        output.ok();
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_cluster_is_one_store_before_its_first_backup() {
    let test_dir = TestDir::new();
    let run = |line: &str| firn(&test_dir, line);
    let mut original = start(&test_dir, "original", &["--init-cluster"]);
    for value in ["1", "2"] {
        original.put("a", value.as_bytes());
        original.stop();
        run(&format!("cluster clone --data-dir original clone{value}")).ok();
        run("backup b --data-dir original").ok();
        run(&format!("restore b restored{value}")).ok();
        let restored = run(&format!("get a --data-dir restored{value}")).ok();
        assert_eq!(restored, value.as_bytes());
        original.start();
        original.wait_until_ready();
    }
    original.put("a", b"3");
    for destination in ["b", "other"] {
        run(&format!("backup {destination} --server {}", original.http)).ok();
        run(&format!("backup {destination} --data-dir clone1")).says(2, "is a clone of store");
    }
    run("restore b last").ok();
    assert_eq!(run("get a --data-dir last").ok(), b"3");
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_snapshot_of_the_only_voter_does_not_stop_the_voters_of_today() {
    let test_dir = TestDir::new();
    let mut first = start(&test_dir, "first", &["--init-cluster"]);
    let mut others = ["second", "third"]
        .map(|name| start(&test_dir, name, &["--standby", "--join", &first.http]));
    first.stop();
    let snapshot = test_dir.path("snapshot");
    child::succeed(Command::new("cp").arg("-R").arg(&first.dir).arg(&snapshot));
    first.start();
    for other in &others {
        let line = format!("cluster promote {0} --server {0}", other.http);
        until(&line, || (firn(&test_dir, &line).code == 0).then_some(()));
    }
    first.put("a", b"1");
    let applied = first.json("/v1/cluster")["applied_index"].as_u64();
    until("nobody has seen the first node further", || {
        (others[0].saved_state()["members"]["1"]["index"].as_u64() >= applied).then_some(())
    });
    first.kill();

    // On another machine, the snapshot reaches nobody at its start.
    others.iter_mut().for_each(Node::kill);
    let mut twin = Node::new(&test_dir, "twin");
    child::succeed(Command::new("cp").arg("-R").arg(&snapshot).arg(&twin.dir));
    twin.start();
    twin.wait_until_ready();
    twin.put("a", b"drill");
    first.start_listening(&[]);
    others.iter_mut().for_each(Node::start);
    assert_eq!(twin.wait_for_exit(), Some(6));
    for node in others.iter().chain([&first]) {
        node.wait_until_ready();
        assert_eq!(node.get("a"), b"1");
    }

    first.kill();
    std::fs::remove_dir_all(&first.dir).unwrap();
    std::fs::rename(snapshot, &first.dir).unwrap();
    for _ in 0..2 {
        assert!(first.start_refused().contains("fenced (copy)"));
        firn(&test_dir, "cluster resume --data-dir first").ok();
    }
    others[0].put("b", b"2");
    assert_eq!(others[1].get("a"), b"1");
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_node_without_a_sound_home_rejoins_and_keeps_its_files() {
    let test_dir = TestDir::new();
    let run = |line: &str| firn(&test_dir, line);
    let other = start(&test_dir, "other", &["--init-cluster"]);
    run("put a 1 --data-dir adopted").ok();
    for (name, is_missing) in [("plain", true), ("adopted", false)] {
        let mut node = start(&test_dir, name, &["--init-cluster"]);
        node.put("a", b"1");
        let home = node.dir.join("HOME");
        std::fs::write(&home, "damaged").unwrap();
        if is_missing {
            std::fs::remove_file(home).unwrap();
        }
        let rejoin = format!("cluster rejoin --data-dir {name} --yes");
        run(&rejoin).says(4, "in use");
        node.kill();
        let kept = run(&rejoin).fails(0);
        assert!(Path::new(kept.text().trim()).join("raft").exists());
        node.flags(&["--standby", "--join", &other.http]);
        node.start();
        node.wait_until_ready();
    }
}

#[test]
fn only_a_stopped_node_forgets_the_lag_of_its_time() {
    let test_dir = TestDir::new();
    let mut node = start(&test_dir, "node", &["--init-cluster"]);
    firn(&test_dir, "cluster reset-time --data-dir .").says(4, "not the data directory");
    firn(&test_dir, "cluster reset-time --data-dir node").says(4, "in use");
    node.kill();
    let lag = node.dir.join("LAG");
    std::fs::write(&lag, "FIRN-LAG").unwrap();
    for _ in 0..2 {
        firn(&test_dir, "cluster reset-time --data-dir node").ok();
        assert!(!lag.exists());
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn members_that_cannot_be_asked_do_not_count_as_lost() {
    let test_dir = TestDir::new();
    let run = |line: &str| firn(&test_dir, line);
    let [own, foreign] = [1, 2].map(|number| {
        let dir = test_dir.path(&format!("tls-{number}"));
        std::fs::create_dir(&dir).unwrap();
        let authority = authority(number);
        let files = issue(&dir, &authority, &[&authority], "127.0.0.1");
        let settings = ["tls", "peer"].map(|side| {
            format!(
                "{side}_cert = {:?}\n{side}_key = {:?}\n{side}_ca = {:?}\n",
                files.cert, files.key, files.ca
            )
        });
        let text = format!("peer_addr = \"127.0.0.1:0\"\n{}", settings.concat());
        std::fs::write(dir.join("firn.toml"), text).unwrap();
        format!("--config={}/firn.toml", dir.display())
    });
    let mut original = start(&test_dir, "original", &["--init-cluster"]);
    run(&format!("backup b --server {}", original.http)).ok();
    original.stop();
    child::succeed(
        Command::new("cp")
            .arg("-R")
            .arg(&original.dir)
            .arg(test_dir.path("copy")),
    );
    original.start_listening(&[&own]);

    let state = run("cluster state --data-dir copy").ok();
    let recover = "cluster recover --data-dir copy --yes";
    run(recover).says(4, "could not be asked");
    run(&format!("{recover} --replace {foreign}")).says(4, "could not be asked");
    run(&format!("{recover} {own}")).says(4, "still has a quorum");
    assert_eq!(run("cluster state --data-dir copy").ok(), state);

    run("restore b new").says(0, "could not be asked");
    run("backup b --data-dir new").says(2, "is a clone of store");
    let mut new = Node::new(&test_dir, "new");
    new.flags(&["--init-cluster"]);
    assert!(new.start_refused().contains("could not be asked"));

    // A proxy without a server is no member.
    original.kill();
    let proxy = std::net::TcpListener::bind(&original.peer).unwrap();
    std::thread::spawn(move || proxy.incoming().for_each(drop));
    run(recover).ok();
    run("cluster resume --data-dir new").ok();
    new.start();
    wait_until_backed_up(&test_dir, &new);
}

fn wait_until_backed_up(test_dir: &TestDir, node: &Node) {
    let line = format!("backup b --server {}", node.http);
    until(&line, || (firn(test_dir, &line).code == 0).then_some(()));
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_restore_beside_its_original_can_still_replace_it() {
    let test_dir = TestDir::new();
    let run = |line: &str| firn(&test_dir, line);
    let mut original = start(&test_dir, "original", &["--init-cluster"]);
    let id = original.json("/v1/cluster")["cluster"].clone();
    run(&format!("backup b --server {}", original.http)).ok();
    for name in ["early", "late", "alone"] {
        run(&format!("restore b {name}")).says(0, "a clone for now");
    }
    run("restore b stated --clone").ok();
    let mut early = start(&test_dir, "early", &["--init-cluster"]);
    early.put("a", b"1");
    let take_over = "cluster take-over --data-dir early --yes";
    run(take_over).says(4, "in use");
    early.stop();
    run(take_over).says(4, "still has a quorum");
    original.stop();
    run("cluster take-over --data-dir original --yes").says(4, "is not a clone");

    let stated = start(&test_dir, "stated", &["--init-cluster"]);
    run(&format!("backup b --server {}", stated.http)).says(2, "is a clone of store");
    let late = start(&test_dir, "late", &["--init-cluster"]);
    assert_eq!(late.saved_state()["predecessors"][0], id);
    run(&format!("backup b --server {}", late.http)).ok();
    let mut alone = Node::standalone(&test_dir, "alone");
    alone.start_listening(&["--backup-to", test_dir.path("b").to_str().unwrap()]);
    run(&format!("backup b --server {}", alone.http)).ok();

    run(take_over).ok();
    early.start();
    wait_until_backed_up(&test_dir, &early);
    assert_eq!(early.get("a"), b"1");
    original.start();
    assert_ne!(original.wait_for_exit(), Some(0));
    assert_eq!(original.saved_state()["fence"]["reason"], "replaced");
}

mod compat {
    use super::*;
    use crate::upgrade::releases::Release;

    #[test]
    #[ignore = "needs earlier releases: cargo xtask compat"]
    fn a_node_of_the_previous_release_gets_the_versions_of_a_recovery() {
        let test_dir = TestDir::new();
        let mut survivor = Node::new(&test_dir, "survivor");
        survivor.build = Some(Release::Previous.binary());
        survivor.flags(&["--init-cluster"]);
        survivor.start();
        survivor.wait_until_ready();
        survivor.put("a", b"1");
        survivor.kill();
        firn(&test_dir, "cluster recover --data-dir survivor --yes").ok();
        survivor.build = None;
        survivor.start();
        let mut old = Node::new(&test_dir, "old");
        old.build = Some(Release::Previous.binary());
        old.flags(&["--join", &survivor.http]);
        old.start();
        wait_until_all_ready([&old, &survivor], 2);
        old.put("a", b"2");
        let [theirs, ours] = [&old, &survivor].map(|node| node.request("GET", "/v1/keys/a", b""));
        assert_eq!(theirs.header("etag").unwrap(), ours.header("etag").unwrap());
    }

    #[test]
    #[ignore = "needs earlier releases: cargo xtask compat"]
    fn a_fence_holds_in_the_previous_release() {
        let test_dir = TestDir::new();
        let previous = Some(Release::Previous.binary());
        let mut old = Node::new(&test_dir, "old");
        let mut survivor = Node::new(&test_dir, "survivor");
        old.flags(&["--init-cluster"]);
        survivor.flags(&["--join", &old.http]);
        for node in [&mut old, &mut survivor] {
            node.build.clone_from(&previous);
            node.start();
        }
        wait_until_all_ready([&old, &survivor], 2);
        old.put("a", b"1");
        old.kill();
        survivor.kill();
        firn(&test_dir, "cluster recover --data-dir survivor --yes").ok();
        survivor.start();
        survivor.wait_until_ready();
        for (finder, other) in [(None, previous.clone()), (previous.clone(), None)] {
            old.build = finder;
            old.start();
            assert_ne!(old.wait_for_exit(), Some(0));
            survivor.signal("STOP");
            old.build = other;
            assert!(old.start_refused().contains("has taken the place of"));
            assert_eq!(firn(&test_dir, "get a --data-dir old").ok(), b"1");
            firn(&test_dir, "cluster resume --data-dir old").says(0, "(replaced)");
            survivor.signal("CONT");
        }
        survivor.kill();
        old.build = previous;
        old.start_listening(&[]);
    }
}
