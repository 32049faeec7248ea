//! Backups of a running server, and checkpoints whose files clients download.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use firn_backup::choice::{Request, choose};
use firn_backup::rate_limit::RateLimiter;
use firn_backup::restore::{Transfer, restore};
use firn_backup::{Repository, catalog, storage};
use firn_engine::{Db, Options};
use firn_io::Env;
use firn_io::fs::Fs;
use firn_io::fs::os::OsFs;
use firn_io::fs::scratch::ScratchDir;
use firn_server::config::Config;
use firn_testkit::server::Running;
use firn_testkit::wait::eventually;

fn backed_up(to: &Path) -> impl FnOnce(&mut Config) + use<> {
    let to = to.display().to_string();
    move |config| {
        config.backup.to = Some(to);
        config.backup.lag = Duration::from_millis(400);
        config.backup.rehearse = Duration::from_secs(3_600);
    }
}

async fn gauge(server: &Running, name: &str) -> f64 {
    let page = server.get("/metrics").await.text().to_owned();
    let mut lines = page.lines();
    let line = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {name} in\n{page}"))
        .parse()
        .unwrap()
}

/// Writes a key and waits until the write is backed up.
async fn put_and_wait(server: &Running, path: &str, value: &[u8]) {
    let sent = "firn_backup_sent_bytes_total";
    let before = gauge(server, sent).await;
    server.put(path, value).await;
    eventually("the write is backed up", async || {
        gauge(server, sent).await > before
    })
    .await;
}

/// The value of a key in the newest backup.
fn restored(to: &Path, target: &Path, key: &[u8]) -> Option<Vec<u8>> {
    let env = Env::os(2);
    let destination = storage::open(&env, to.to_str().unwrap(), &[]).unwrap();
    let repository = Repository::open(destination, None, false).unwrap();
    assert_eq!(
        catalog::chains(&repository).unwrap().len(),
        1,
        "a restart must not start a new chain"
    );
    let plan = choose(&repository, &Request::default()).unwrap();
    let limiter = RateLimiter::new(env.clock.clone(), 0, Default::default());
    let options = Options {
        memory_bytes: 16 << 20,
        ..Options::default()
    };
    let to = (target, &options);
    restore(
        &repository,
        &env,
        &plan,
        to,
        Transfer {
            limiter: &limiter,
            max_requests: 4,
            on_progress: &|_| {},
        },
        &mut |_, _| Ok(()),
    )
    .unwrap();
    let db = Db::open(target, options).unwrap();
    let found = db.get(key).unwrap().map(|value| value.into_vec());
    db.close().unwrap();
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_server_is_backed_up() {
    let scratch = tempfile::tempdir().unwrap();
    let to = scratch.path().join("backups");
    let server = Running::start_with(backed_up(&to)).await;
    server.put("/v1/keys/a", b"1").await;
    eventually("there is a base backup", async || {
        gauge(&server, "firn_backup_age_seconds").await >= 0.0
    })
    .await;
    put_and_wait(&server, "/v1/keys/c", b"3").await;
    assert!(gauge(&server, "firn_backup_lag_seconds").await < 60.0);
    let dir = server.stop().await;
    let target = scratch.path().join("first");
    assert_eq!(restored(&to, &target, b"c").unwrap(), b"3");
    let server = Running::start_in(dir, backed_up(&to)).await;
    put_and_wait(&server, "/v1/keys/d", b"4").await;
    server.stop().await;
    let target = scratch.path().join("second");
    assert_eq!(restored(&to, &target, b"d").unwrap(), b"4");
}

#[allow(clippy::disallowed_methods, reason = "writes the downloaded files")]
#[tokio::test(flavor = "multi_thread")]
async fn checkpoint_files_are_fetched_in_parts() {
    let server = Running::start().await;
    server.put("/v1/keys/a", &[7; 3_000]).await;
    let copy = server.client.copy().await.unwrap();
    // The second write gave the store its ID.
    assert!(
        copy.version == 2 && copy.time_ms > 1_700_000_000_000,
        "{copy:?}"
    );
    let target = tempfile::tempdir().unwrap();
    for file in &copy.files {
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < file.bytes {
            let left = (file.bytes - bytes.len() as u64).min(1_000);
            let part = server
                .client
                .copied(&copy.copy, &file.name, bytes.len() as u64, left);
            bytes.extend_from_slice(&part.await.unwrap());
        }
        std::fs::write(target.path().join(&file.name), bytes).unwrap();
    }
    let db = Db::open(target.path(), Options::default()).unwrap();
    assert_eq!(db.get(b"a").unwrap().unwrap(), [7; 3_000]);
    let path = format!("/v1/admin/copies/{}", copy.copy);
    for (file, query, status) in [
        ("CURRENT", "?offset=10&bytes=100", 400),
        ("CURRENT", "?offset=18446744073709551615&bytes=2", 400),
        ("CURRENT", "?bytes=x", 400),
        ("../CURRENT", "?bytes=1", 404),
        ("..%2FCURRENT", "?bytes=1", 404),
        ("none", "?bytes=1", 404),
    ] {
        let reply = server.get(&format!("{path}/{file}{query}")).await;
        assert_eq!(reply.status, status, "{file}{query}: {}", reply.text());
    }
    let checkpoint_dir = server.dir.path().join("data.checkpoints");
    let checkpoint_exists = || std::fs::read_dir(&checkpoint_dir).unwrap().count() == 1;
    assert!(checkpoint_exists());
    server.client.forget_copy(&copy.copy).await.unwrap();
    assert!(!checkpoint_exists());
    server
        .get(&format!("{path}/CURRENT?bytes=1"))
        .await
        .problem(404, "not_found");
    // A checkpoint that the client does not delete is removed at shutdown.
    server.client.copy().await.unwrap();
    assert!(checkpoint_exists());
    let dir = server.stop().await;
    assert!(!checkpoint_exists());
    // A checkpoint that a crash left is removed at the next start.
    let fs: Arc<dyn Fs> = Arc::new(OsFs);
    drop(ScratchDir::create(&fs, &checkpoint_dir.join(".copy-1")).unwrap());
    assert!(checkpoint_exists());
    let server = Running::start_in(dir, |_| {}).await;
    assert!(!checkpoint_exists());
    server.stop().await;
}
