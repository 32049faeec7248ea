//! Through a follower too, a failed command changes nothing and damaged lists are readable.

use firn_testkit::checks::atomicity::failures::{Mode, dumps, fail_at_each_limit, prepare};
use firn_testkit::checks::atomicity::{self, damaged, run_all, samples};
use firn_testkit::resp::{Resp, ok};
use firn_testkit::server::Store;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_failed_command_changes_nothing_on_any_node() {
    let cluster = Store::three_nodes_with(atomicity::set_limits).await;
    let leader = cluster.leader_index().await;
    let mut client = cluster.resp((leader + 1) % 3).await;
    let mut witness = cluster.resp((leader + 2) % 3).await;
    prepare(&mut client).await;
    for mode in [Mode::Multi, Mode::Pcall] {
        for line in [
            "ZUNIONSTORE z2 2 z2 z1",
            "RENAME h2 l2",
            "SMOVE s2 s1 m135",
            "XADD x2 MAXLEN 10 500-1 f v",
        ] {
            let shown = dumps(&samples::keys_of(line));
            let state = async |_: &mut Resp| run_all(&mut witness, &shown).await;
            assert!(
                fail_at_each_limit(&mut client, mode, line, state).await > 1,
                "{line}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn damaged_lists_are_readable_and_writable_through_a_follower() {
    let mut cluster = Store::three_stopped_nodes(|_| {});
    damaged::install(&cluster.config(0).data_dir);
    cluster.start_shard(0).await;
    let mut client = cluster.resp((cluster.leader_index().await + 1) % 3).await;
    damaged::check_reads(&mut client).await;
    assert_eq!(client.line("READONLY").await, ok());
    damaged::check_reads(&mut client).await;
    damaged::check_writes(&mut client).await;
}
