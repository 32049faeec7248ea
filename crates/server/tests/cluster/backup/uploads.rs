//! The leader uploads the backups, and the next leader resumes where it stopped.

use std::path::Path;
use std::time::Duration;

use firn_backup::choice::{Request, choose};
use firn_backup::rate_limit::RateLimiter;
use firn_backup::restore::{Transfer, restore};
use firn_backup::{Repository, catalog, storage};
use firn_engine::{Db, Options};
use firn_io::Env;
use firn_testkit::server::Store;
use tokio::time::{Instant, sleep, timeout};

fn repository(env: &Env, to: &Path) -> Option<Repository> {
    let destination = storage::open(env, to.to_str().unwrap(), &[]).unwrap();
    Repository::open(destination, None, false).ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_continues_the_backups() {
    let scratch = tempfile::tempdir().unwrap();
    let to = scratch.path().join("backups");
    let mut cluster = Store::three_nodes_with(|config| {
        config.backup.to = Some(to.display().to_string());
        config.backup.lag = Duration::from_millis(400);
    })
    .await;
    let env = Env::os(2);
    let put = async |cluster: &Store, at: usize, key: &str| {
        let path = format!("/v1/keys/{key}");
        let reply = cluster.send(at, "PUT", &path, &[], key.as_bytes()).await;
        assert!(reply.status < 300, "{key}: {}", reply.status);
    };
    put(&cluster, 0, "first").await;
    let has_base = || {
        let chains = repository(&env, &to).map(|repository| catalog::chains(&repository).unwrap());
        chains.is_some_and(|chains| chains.iter().any(|chain| !chain.bases.is_empty()))
    };
    let waiting = async {
        while !has_base() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(30), waiting).await.unwrap();
    for round in 0..3 {
        let leader = cluster.leader_index().await;
        put(&cluster, leader, &format!("before{round}")).await;
        cluster.stop_node(leader).await;
        let next = cluster.leader_index().await;
        put(&cluster, next, &format!("after{round}")).await;
        cluster.try_start(leader).await.unwrap();
        cluster.all_ready(&[0, 1, 2]).await;
    }
    // Wait until the last write is in the backup.
    let leader = cluster.leader_index().await;
    let written = Instant::now();
    let shipped = async {
        loop {
            let elapsed = written.elapsed().as_secs_f64();
            let metrics = cluster.send(leader, "GET", "/metrics", &[], b"").await;
            let mut lines = metrics.text().lines();
            let lag = lines.find_map(|line| line.strip_prefix("firn_backup_lag_seconds "));
            if (0.0..elapsed).contains(&lag.unwrap().parse::<f64>().unwrap()) {
                break;
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(60), shipped).await.unwrap();
    let repository = repository(&env, &to).unwrap();
    assert_eq!(catalog::chains(&repository).unwrap().len(), 1);
    let plan = choose(&repository, &Request::default()).unwrap();
    let (target, limiter) = (
        scratch.path().join("store"),
        RateLimiter::new(env.clock.clone(), 0, Default::default()),
    );
    let options = Options {
        memory_bytes: 16 << 20,
        ..Options::default()
    };
    restore(
        &repository,
        &env,
        &plan,
        (&target, &options),
        Transfer {
            limiter: &limiter,
            max_requests: 4,
            on_progress: &|_| {},
        },
        &mut |_, _| Ok(()),
    )
    .unwrap();
    // The restored directory is an ordinary database, from which a cluster can be bootstrapped.
    let db = Db::open(&target, options).unwrap();
    for key in [
        "first", "before0", "after0", "before1", "after1", "before2", "after2",
    ] {
        assert_eq!(db.get(key.as_bytes()).unwrap().unwrap(), key.as_bytes());
    }
    db.close().unwrap();
}
