//! Tests against a local S3 server: `tests/backup/s3.sh cargo test --lib cloud:: -- --ignored`.

use std::sync::Arc;

use super::variables;
use crate::error::Error;
use crate::storage::cloud::open;
use crate::storage::{ObjectInfo, Storage};

/// The bucket address and environment variables that the test script sets. The endpoint must be on this machine.
fn bucket_and_env() -> (String, Vec<(String, String)>) {
    let variables: Vec<_> = std::env::vars().collect();
    let get = |name| {
        let found = variables.iter().find(|(key, _)| key == name);
        found.map_or("", |(_, value)| value)
    };
    let bucket = get("FIRN_TEST_BUCKET").to_owned();
    let endpoint = match bucket.split("://").next() {
        Some("s3") => get("AWS_ENDPOINT_URL"),
        Some("az") => get("AZURE_STORAGE_CONNECTION_STRING"),
        _ => panic!("run this test with a script in tests/backup"),
    };
    assert!(endpoint.contains("http://127.0.0.1:"), "{endpoint}");
    (bucket, variables)
}

fn list(storage: &dyn Storage, folder: &str, after: Option<&str>, limit: usize) -> Vec<ObjectInfo> {
    let mut found = Vec::new();
    let mut each = |object: ObjectInfo| {
        // The callback may use the destination during the listing.
        if found.is_empty() {
            assert_eq!(
                storage.get(&object.name).unwrap().unwrap().len() as u64,
                object.len
            );
        }
        found.push(object);
        Ok(found.len() < limit)
    };
    storage.list(folder, after, &mut each).unwrap();
    found
}

fn exercise(storage: &Arc<dyn Storage>) {
    let names: Vec<_> = (0..2500)
        .map(|i| format!("many/{:02}/{i:04}", i / 100))
        .collect();
    for name in &names {
        storage.put(name, name.clone().into_bytes()).unwrap();
    }
    let found = list(&**storage, "many", None, usize::MAX);
    let found: Vec<_> = found.iter().map(|object| &object.name).collect();
    assert_eq!(found, names.iter().collect::<Vec<_>>());
    // List from an offset, stop early, and list a single folder.
    let found = list(&**storage, "many", Some(&names[1233]), usize::MAX);
    assert_eq!((found.len(), &found[0].name), (1266, &names[1234]));
    assert_eq!(found[0].len, names[1234].len() as u64);
    assert!(found[0].modified_ms > 1_700_000_000_000);
    assert_eq!(list(&**storage, "many", None, 3).len(), 3);
    assert_eq!(list(&**storage, "many/07", None, usize::MAX).len(), 100);
    assert!(list(&**storage, "man", None, usize::MAX).is_empty());
    let folders: Vec<_> = (0..25).map(|i| format!("many/{i:02}")).collect();
    assert_eq!(storage.folders("many").unwrap(), folders);
    assert_eq!(storage.folders("").unwrap(), ["many"]);
    assert!(storage.folders("none").unwrap().is_empty());
    // Removing missing objects succeeds too.
    let mut gone = names;
    gone.push("many/none".into());
    storage.remove(&gone).unwrap();
    assert!(list(&**storage, "many", None, usize::MAX).is_empty());

    let large: Vec<u8> = (0..20 << 20).map(|i: u32| (i ^ (i >> 9)) as u8).collect();
    storage.put("large", large.clone()).unwrap();
    assert!(storage.get("large").unwrap() == Some(large));
    storage.put("large", Vec::new()).unwrap();
    assert_eq!(storage.get("large").unwrap(), Some(Vec::new()));
    assert_eq!(storage.get("none").unwrap(), None);
    assert!(storage.create("new", vec![1]).unwrap());
    assert!(!storage.create("new", vec![2]).unwrap());
    assert_eq!(storage.get("new").unwrap(), Some(vec![1]));
    storage.remove(&["large".into(), "new".into()]).unwrap();
    assert!(list(&**storage, "", None, usize::MAX).is_empty());
}

#[test]
#[ignore = "needs the object store that tests/backup/s3.sh or azure.sh starts"]
fn all_calls_work() {
    let (bucket, variables) = bucket_and_env();
    let storage = open(&format!("{bucket}/some/path"), &variables).unwrap();
    exercise(&storage);
    // Exactly one of several concurrent creators succeeds.
    let created = std::thread::scope(|scope| {
        let create = |i| {
            let storage = &storage;
            scope.spawn(move || storage.create("race", vec![i]).unwrap())
        };
        let threads: Vec<_> = (0..8).map(create).collect();
        threads
            .into_iter()
            .map(|thread| u32::from(thread.join().unwrap()))
            .sum::<u32>()
    });
    assert_eq!(created, 1);
    storage.remove(&["race".into()]).unwrap();
}

#[test]
#[ignore = "needs the object store that tests/backup/s3.sh or azure.sh starts"]
fn rejections_are_reported() {
    let (bucket, env) = bucket_and_env();
    let storage = open(&format!("{bucket}-missing/path"), &env).unwrap();
    for outcome in [
        storage.get("x").map(drop),
        storage.put("x", vec![1]),
        storage.create("x", vec![1]).map(drop),
        storage.list("x", None, &mut |_| Ok(true)),
    ] {
        let Err(Error::Usage(detail)) = outcome else {
            panic!("{outcome:?}");
        };
        assert!(detail.contains("no such bucket"), "{detail}");
    }
    let wrong = if bucket.starts_with("s3:") {
        &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"][..]
    } else {
        &["AZURE_STORAGE_KEY"]
    };
    for wrong in wrong {
        let mut env = env.clone();
        env.retain(|(name, _)| name != *wrong);
        env.extend(variables(&[(wrong, "d3Jvbmc=")]));
        let storage = open(&bucket, &env).unwrap();
        for outcome in [
            storage.get("x").map(drop),
            storage.put("x", vec![1; 20 << 20]),
        ] {
            let Err(Error::Usage(detail)) = outcome else {
                panic!("{outcome:?}");
            };
            assert!(detail.contains("rejected the credentials"), "{detail}");
        }
    }
}
