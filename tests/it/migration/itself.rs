//! A store is not its own source, through whichever node or shard it is reached.

use firn_testkit::address::free_address;
use firn_testkit::process::{Node, ProcessOutput, TestDir};

fn start(mut node: Node, flags: &[&str]) -> Node {
    node.resp = free_address();
    node.flags(flags);
    node.start();
    node.wait_until_ready();
    node
}

fn run(test_dir: &TestDir, target: &Node, line: &str) -> ProcessOutput {
    let line = format!("{line} --server {}", target.http);
    test_dir.run(&line.split(' ').collect::<Vec<_>>())
}

fn assert_refused(test_dir: &TestDir, source: &Node, target: &Node) {
    target.put("key", b"kept");
    let url = format!("redis://{}", source.resp);
    for command in [
        "compare",
        "import",
        "import --replace",
        "import --replace --db 0",
    ] {
        let output = run(test_dir, target, &format!("{command} {url}")).fails(2);
        assert!(output.stderr.contains("is the target itself"), "{output:?}");
    }
    run(
        test_dir,
        target,
        &format!("import --replace --follow {url}"),
    )
    .fails(2);
    assert_eq!(target.get("key"), b"kept");
}

#[test]
fn a_server_copies_from_another_one_but_not_from_itself() {
    let test_dir = TestDir::new();
    let [first, second] =
        ["first", "second"].map(|name| start(Node::standalone(&test_dir, name), &[]));
    assert_refused(&test_dir, &first, &first);
    let copy = format!("import redis://{} --replace", first.resp);
    run(&test_dir, &first, &format!("{copy} --db 0 --ns other")).ok();
    run(&test_dir, &second, &copy).ok();
    assert_eq!(second.get("key"), b"kept");
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_shard_is_no_source_for_another_shard_of_its_store() {
    let test_dir = TestDir::new();
    let [first, second] =
        ["first", "second"].map(|name| start(Node::new(&test_dir, name), &["--init-cluster"]));
    run(&test_dir, &first, "shards enable --yes").ok();
    run(&test_dir, &first, &format!("shards add {}", second.http)).ok();
    assert_refused(&test_dir, &first, &second);
    assert_refused(&test_dir, &second, &first);
}
