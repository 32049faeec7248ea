//! Runs the commands of the tutorial and the guides. Each page has its own directory, ports and servers.
//!
//! "Write a guide" in `CONTRIBUTING.md` describes the blocks and their markers.

mod load;
mod readme;
pub(crate) mod shell;

use std::fs;
use std::path::{Path, PathBuf};

use firn_testkit::page::{Block, blocks};

use self::shell::{RedisCli, Shell};

/// The page that needs a real Redis.
const FROM_REDIS: &str = "guides/from-redis.md";
/// Its examples are Rust programs, which are doctests.
const EMBED: &str = "start/embed.md";

fn docs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("docs")
}

fn runnable_blocks(page: &str) -> Vec<Block> {
    let mut blocks = blocks(&fs::read_to_string(docs().join(page)).unwrap());
    blocks.retain(Block::is_runnable);
    blocks
}

fn run_page(page: &str, mut shell: Shell) {
    let mut commands = 0;
    for block in runnable_blocks(page) {
        commands += shell.run_block(&block);
    }
    shell.check_load();
    assert!(commands > 0, "{page} has no commands");
}

macro_rules! pages {
    ($($(#[$attribute:meta])* $test:ident $page:literal,)*) => {
        const PAGES: &[&str] = &[$($page),*];
        $(
            #[test]
            $(#[$attribute])*
            fn $test() {
                run_page($page, Shell::new(RedisCli::BuiltIn));
            }
        )*
    };
}

pages! {
    first_keys "start/first-keys.md",
    redis_commands "start/redis.md",
    #[ignore = "slow: cargo xtask test"]
    three_nodes "start/three-nodes.md",
    #[ignore = "slow: cargo xtask test"]
    add_shard "guides/add-shard.md",
    back_up "guides/back-up.md",
    clients "guides/clients.md",
    deploy_cluster "guides/deploy-cluster.md",
    #[ignore = "slow: cargo xtask test"]
    drills "guides/drills.md",
    #[ignore = "slow: cargo xtask test"]
    fenced "guides/fenced.md",
    import "guides/import.md",
    json "guides/json.md",
    lock "guides/lock.md",
    #[ignore = "slow: cargo xtask test"]
    lost_volumes "guides/lost-volumes.md",
    monitor "guides/monitor.md",
    queue "guides/queue.md",
    redis_clients "guides/redis-clients.md",
    #[ignore = "slow: cargo xtask test"]
    recover "guides/recover.md",
    #[ignore = "slow: cargo xtask test"]
    replace_node "guides/replace-node.md",
    #[ignore = "slow: cargo xtask test"]
    restore "guides/restore.md",
    search "guides/search.md",
    secure "guides/secure.md",
    size "guides/size.md",
    #[ignore = "slow: cargo xtask test"]
    standby "guides/standby.md",
    troubleshoot "guides/troubleshoot.md",
    tuple_keys "guides/tuple-keys.md",
    #[ignore = "slow: cargo xtask test"]
    upgrade "guides/upgrade.md",
    #[ignore = "slow: cargo xtask test"]
    volume_snapshots "guides/volume-snapshots.md",
    watch "guides/watch.md",
}

/// The guides for operators run a second time, on servers with certificates.
macro_rules! pages_with_tls {
    ($($test:ident $page:literal,)*) => {
        $(
            #[test]
            #[ignore = "slow: cargo xtask test"]
            fn $test() {
                let mut shell = Shell::new(RedisCli::BuiltIn);
                shell.use_tls();
                run_page($page, shell);
            }
        )*
    };
}

pages_with_tls! {
    add_shard_with_tls "guides/add-shard.md",
    back_up_with_tls "guides/back-up.md",
    drills_with_tls "guides/drills.md",
    fenced_with_tls "guides/fenced.md",
    lost_volumes_with_tls "guides/lost-volumes.md",
    recover_with_tls "guides/recover.md",
    replace_node_with_tls "guides/replace-node.md",
    restore_with_tls "guides/restore.md",
    standby_with_tls "guides/standby.md",
    upgrade_with_tls "guides/upgrade.md",
    volume_snapshots_with_tls "guides/volume-snapshots.md",
}

#[test]
#[ignore = "needs redis-server and redis-cli: cargo xtask redis"]
fn the_pages_work_with_the_programs_of_redis() {
    for page in PAGES.iter().chain([&FROM_REDIS]) {
        if runnable_blocks(page)
            .iter()
            .any(|block| block.text.contains("redis-cli"))
        {
            run_page(page, Shell::new(RedisCli::Installed));
        }
    }
}

#[test]
fn every_command_is_run_or_says_why_not() {
    for dir in ["start", "guides"] {
        for entry in fs::read_dir(docs().join(dir)).unwrap() {
            let page = format!("{dir}/{}", entry.unwrap().file_name().display());
            let has_test = PAGES.contains(&page.as_str()) || page == FROM_REDIS || page == EMBED;
            assert!(
                has_test || runnable_blocks(&page).is_empty(),
                "add {page} to `pages!`"
            );
        }
    }
}
