//! A cluster of two architectures: `TESTED_BINARY` in an emulator, and two nodes of this build.

use std::path::PathBuf;

use firn_testkit::process::{Cluster, this_build};
use firn_testkit::wait::until;

const EMULATED: usize = 0;
const NATIVE: usize = 1;
/// Larger than a block of an SSTable and than a page of memory.
const VALUE_BYTES: usize = 100_000;

fn value_of(key: &str) -> Vec<u8> {
    let bytes = key.bytes().chain(0..=u8::MAX);
    bytes.cycle().take(VALUE_BYTES).collect()
}

/// Writes a key through each running node, and reads all keys so far through each.
fn write_and_read(cluster: &Cluster, keys: &mut Vec<String>) {
    for at in cluster.running() {
        let key = format!("key{}", keys.len());
        cluster.nodes[at].put(&key, &value_of(&key));
        keys.push(key);
    }
    for at in cluster.running() {
        for key in keys.iter() {
            assert!(
                cluster.nodes[at].get(key) == value_of(key),
                "{key} on node {at}"
            );
        }
    }
}

#[test]
#[ignore = "needs an emulator: cargo xtask arm"]
fn nodes_of_two_architectures_lead_each_other_and_exchange_their_files() {
    let native = PathBuf::from(env!("CARGO_BIN_EXE_firn"));
    assert_ne!(this_build(), native, "TESTED_BINARY is not set");
    let mut cluster = Cluster::on_loopback();
    cluster.set_builds([None, Some(native.clone()), Some(native.clone())]);
    cluster.add_flags(&["--cluster-election-timeout=3s"]);
    cluster.start_all();
    let mut keys = Vec::new();
    for leader in [NATIVE, EMULATED] {
        cluster.transfer_lead_to(leader);
        write_and_read(&cluster, &mut keys);
    }

    cluster.kill(EMULATED);
    write_and_read(&cluster, &mut keys);
    cluster.start(EMULATED, &[]);
    cluster.wait_until_all_ready();
    write_and_read(&cluster, &mut keys);

    // Each architecture opens the log and the SSTables that the other has written.
    for (at, build) in [(EMULATED, Some(native)), (NATIVE, None)] {
        until("the node does not flush", || {
            let reply = cluster.nodes[at].try_request("POST", "/v1/admin/flush", b"")?;
            (reply.status == 204).then_some(())
        });
        cluster.change_build(at, build);
    }
    write_and_read(&cluster, &mut keys);
}
