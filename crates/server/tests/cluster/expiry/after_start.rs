//! A node that has just started does not count deadlines from its last log entry.

use firn_testkit::server::Store;

#[tokio::test(flavor = "multi_thread")]
async fn the_first_command_counts_its_deadline_from_the_present() {
    let mut store = Store::clusters(&[1], |_, _| {}).await;
    for _ in 0..2 {
        let now_ms = store.core((0, 0)).store().clock().unix_ms() as i64;
        let mut client = store.resp((0, 0)).await;
        let seconds: i64 = client.line("TIME").await.items()[0].text().parse().unwrap();
        assert!(seconds >= now_ms / 1_000 - 1);
        assert_eq!(client.line("HSETEX h EX 1000 FIELDS 1 f v").await.int(), 1);
        let deadline_ms = client.line("HPEXPIRETIME h FIELDS 1 f").await.items()[0].int();
        assert!(deadline_ms >= now_ms + 999_000, "{deadline_ms} at {now_ms}");
        drop(client);
        store.stop_shard(0).await;
        store.start_shard(0).await;
    }
}
