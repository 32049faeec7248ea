//! A server whose blob files are partly garbage, and its continuous backups.
//!
//! The base backup has the first stage and all rounds of values but the last. The rest is only in the backups' log.

use firn_io::rng::Rng;
use firn_testkit::process::TestDir;
use firn_testkit::wait::until;

use super::{Client, EXPIRY, FLUSHED, LOGGED, start};
use crate::upgrade::releases::Release;

const KEYS: u64 = 12;
/// Round N writes every Nth key.
const ROUNDS: u64 = 4;

fn value(key: u64, round: u64) -> Vec<u8> {
    let mut random = Rng::new(key * ROUNDS + round);
    let bytes = if key == 1 { 70_000 } else { 5_000 };
    (0..bytes).map(|_| random.next_u64() as u8).collect()
}

fn write_round(client: &mut Client, round: u64) {
    for key in (0..KEYS).filter(|key| key.is_multiple_of(round)) {
        client.ok("PUT", &format!("/v1/keys/large:{key}"), &value(key, round));
    }
    client.ok("POST", "/v1/admin/flush", b"");
}

fn check_values(client: &mut Client) {
    for key in 0..KEYS {
        let round = (1..=ROUNDS)
            .rfind(|round| key.is_multiple_of(*round))
            .unwrap();
        let found = client.ok("GET", &format!("/v1/keys/large:{key}"), b"");
        assert!(found == value(key, round), "large:{key}");
    }
}

pub(super) fn generate(release: Release, test_dir: &TestDir) {
    let binary = release.binary();
    let dir = test_dir.path("large");
    let server = start(Some(&binary), &dir, &[]);
    let mut client = Client::new(&server, None);
    client.ok("PUT", "/v1/ns/other", b"");
    FLUSHED.write(&mut client, release);
    for round in 1..ROUNDS {
        write_round(&mut client, round);
    }
    client.ok("POST", "/v1/admin/compact", b"");
    server.kill();

    let backups = format!("--backup-to={}", test_dir.path("backups").display());
    let mut server = start(Some(&binary), &dir, &[&backups]);
    let mut client = Client::new(&server, None);
    until("there is no base backup", || {
        (test_dir.run(&["restore", "backups", "probe"]).code == 0).then_some(())
    });
    LOGGED.write(&mut client, release);
    write_round(&mut client, ROUNDS);
    // A stop uploads the rest.
    server.signal("TERM");
    assert_eq!(server.wait(), 0);
}

pub(super) fn check(release: Release, test_dir: &TestDir) {
    test_dir.run(&["backup", "verify", "backups"]).ok();
    test_dir.run(&["restore", "backups", "restored"]).ok();
    for name in ["large", "restored"] {
        let server = start(None, &test_dir.path(name), &[]);
        let mut client = Client::new(&server, None);
        check_values(&mut client);
        client.ok("POST", "/v1/admin/compact", b"");
        check_values(&mut client);
        for stage in [FLUSHED, LOGGED] {
            let prefix = format!("{}:", stage.name);
            // A restore postpones each expiry by the age of the backup.
            for line in [
                format!("EXPIREAT @expiring {EXPIRY} XX"),
                format!("EXPIREAT @list {EXPIRY} XX"),
                format!("HEXPIREAT @hash {EXPIRY} XX FIELDS 1 a"),
                format!("HEXPIREAT @large-hash {EXPIRY} XX FIELDS 1 m007"),
            ] {
                client.line(&prefix, &line);
            }
            stage.check(&mut client, release);
        }
        server.kill();
        test_dir.run(&["verify", "--data-dir", name]).ok();
    }
}
