//! Tests firn-client against a server or a reverse proxy: `cargo run --bin firn-client ADDRESS`. `CLIENT_CA` and the
//! other variables of `run.sh` set the trusted CA and the credentials.

use std::env::var;
use std::time::Duration;

use firn_client::{
    Batch, Change, Client, Condition, Error, ErrorKind, PutOptions, ScanOptions, WatchOptions,
};

fn connect() -> Result<Client, Error> {
    let address = std::env::args().nth(1).expect("the address");
    let mut builder = Client::builder(&address);
    if let Ok(ca) = var("CLIENT_CA") {
        builder = builder.ca(std::fs::read(ca).unwrap());
    }
    if let (Ok(user), Ok(password)) = (var("CLIENT_USER"), var("CLIENT_PASSWORD")) {
        builder = builder.user(&user, &password);
    }
    builder.build()
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let client = connect()?;
    client.batch(Batch::new().delete_all()).await?;
    // Keys that URL path normalization would alter, or that proxies reject in a path.
    let odd: [&[u8]; 8] = [
        b"a", b"a/../b", b"a//b", b"/", b"%2F", b"a b?c#d", b"\0", b"\xff",
    ];
    for key in odd {
        client.put(key, key).await?;
        assert_eq!(client.get(key).await?.unwrap().value, key);
    }
    let mut scan = client.scan(ScanOptions {
        page: Some(3),
        ..ScanOptions::default()
    });
    let mut count = 0;
    while let Some(entry) = scan.next().await? {
        assert_eq!(entry.key, entry.value);
        count += 1;
    }
    assert_eq!(count, odd.len());
    let absent = PutOptions {
        condition: Some(Condition::Absent),
        ..PutOptions::default()
    };
    let refused = client.put_with("a", "", &absent).await.unwrap_err();
    assert!(matches!(refused.kind, ErrorKind::Api(_)), "{refused}");

    let mut watch = client.watch(WatchOptions::default().prefix("w/"));
    watch.begin().await?;
    // Each watch event arrives immediately, without waiting for a buffer to fill.
    for n in 0..3 {
        client
            .batch(Batch::new().put("x", "").put(format!("w/{n}"), "1"))
            .await?;
        let event = tokio::time::timeout(Duration::from_secs(5), watch.next()).await;
        let event = event.expect("the change was not delivered in time")?;
        assert!(matches!(event.change, Change::Put { key, .. } if key == format!("w/{n}")));
    }

    let large: Vec<u8> = (0..40_000_000_u32)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    client.put("large", large.clone()).await?;
    assert!(client.get("large").await?.unwrap().value == large);
    let mut stream = client.scan(ScanOptions::default()).snapshot();
    while let Some(entry) = stream.next().await? {
        count -= usize::from(odd.contains(&&entry.key[..]));
    }
    assert_eq!(count, 0);
    client.batch(Batch::new().delete_all()).await?;
    Ok(())
}
