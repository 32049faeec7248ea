//! Runs commands on a store in memory. The server's tests compare the replies with those of Redis.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use firn_io::rng::split_mix;
use firn_store::access::{Caller, Grant};

use crate::state::Redis;
use crate::testing::{ADMIN, redis, run, run_as};

/// Enough for a collection to outgrow its inline form.
const STEPS: u64 = 600;

fn has_subkeys(redis: &Redis) -> bool {
    let ns = redis.store.default_namespace(ADMIN);
    redis.store.subkeys_of(&ns).unwrap().is_some()
}

#[tokio::test]
async fn a_list_agrees_with_a_model_while_it_grows() {
    let redis = redis();
    let mut model = VecDeque::new();
    let mut seed = 1;
    for n in 0..STEPS {
        match split_mix(&mut seed) % 4 {
            0 => assert_eq!(
                run(&redis, "lpop l").await,
                model.pop_front().unwrap_or_default()
            ),
            1 => {
                model.push_front(n.to_string());
                assert_eq!(
                    run(&redis, &format!("lpush l {n}")).await,
                    format!(":{}", model.len())
                );
            }
            _ => {
                model.push_back(n.to_string());
                assert_eq!(
                    run(&redis, &format!("rpush l {n}")).await,
                    format!(":{}", model.len())
                );
            }
        }
    }
    assert!(has_subkeys(&redis));
    assert_eq!(
        run(&redis, "lrange l 0 -1").await,
        Vec::from(model).join(" ")
    );
}

#[tokio::test]
async fn ranks_agree_with_a_model_while_a_sorted_set_grows() {
    let redis = redis();
    let mut scores = BTreeMap::new();
    let mut seed = 2;
    for _ in 0..STEPS {
        let member = format!("m{}", split_mix(&mut seed) % STEPS);
        let score = split_mix(&mut seed) % 50;
        scores.insert(member.clone(), score);
        run(&redis, &format!("zadd z {score} {member}")).await;
        let before = scores
            .iter()
            .filter(|&(other, &its)| (its, other) < (score, &member));
        let expected = format!(":{}", before.count());
        assert_eq!(run(&redis, &format!("zrank z {member}")).await, expected);
    }
    assert!(has_subkeys(&redis));
}

#[tokio::test]
async fn a_failed_command_leaves_no_writes() {
    let redis = redis();
    run(&redis, "rpush source a").await;
    run(&redis, "set target text").await;
    let reply = run(&redis, "lmove source target left left").await;
    assert!(reply.starts_with("-WRONGTYPE"), "{reply}");
    assert_eq!(run(&redis, "lrange source 0 -1").await, "a");
}

#[tokio::test]
async fn commands_have_the_permissions_of_their_caller() {
    let redis = redis();
    run(&redis, "set a1 old").await;
    let grants = vec![Grant::parse("write:default/a").unwrap()];
    let writer = Caller::of("app", Arc::default(), grants);
    assert_eq!(run_as(&redis, &writer, &["set", "a1", "new"]).await, "+OK");
    for words in [
        ["set", "b", "x"],
        ["getset", "a1", "x"],
        ["move", "a1", "1"],
    ] {
        let reply = run_as(&redis, &writer, &words).await;
        assert!(reply.starts_with("-NOPERM"), "{words:?}: {reply}");
    }
    assert_eq!(run(&redis, "get a1").await, "new");
    assert!(redis.store.scoped_namespace(ADMIN, "db1").is_err());
}
