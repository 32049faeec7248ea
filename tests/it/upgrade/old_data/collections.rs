//! This build changes the collections that earlier releases stored, in the forms that the store's format version has.
//!
//! `released_data/COMMIT-collections.tar.gz` has the directories `single` and `node`. Each holds collections at the
//! limit of the inline form, and a sorted set and a list that are large enough for a rank index.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use firn_engine::formats;
use firn_io::rng::Rng;
use firn_testkit::process::{Server, TestDir, child, command_of, spawn_through};
use firn_testkit::size::sized;
use serde_json::json;

use super::{Client, start, unpack};
use crate::upgrade::releases::Release;

const SMALL: u64 = 100;
const BOARD: u64 = 15_000;
const QUEUE: u64 = 600;

/// What the collections hold.
#[derive(Default)]
struct Model {
    hash: Vec<(String, String)>,
    /// The scores of the sorted sets `zset` and `board`.
    scores: [BTreeMap<String, u64>; 2],
    /// The lists `list` and `queue`.
    lists: [Vec<String>; 2],
    /// The commands that have not been sent yet.
    commands: Vec<String>,
}

const SORTED_SETS: [(&str, u64); 2] = [("zset", SMALL), ("board", BOARD)];
const LISTS: [(&str, u64); 2] = [("list", SMALL), ("queue", QUEUE)];

impl Model {
    /// The state that the archives have.
    fn stored() -> Self {
        let mut rng = Rng::new(1);
        let mut model = Self::default();
        let field = |n| (format!("f{n}"), "a-value-of-some-length".to_owned());
        model.hash = (0..SMALL).rev().map(field).collect();
        let fields = model.hash.iter();
        let fields = fields.map(|(name, value)| format!(" {name} {value}"));
        let fields: String = fields.collect();
        model.commands.push(format!("HSET hash{fields}"));
        for (at, (key, len)) in SORTED_SETS.into_iter().enumerate() {
            model.scores[at] = (0..len).map(|n| (format!("m{n}"), n * 7 % len)).collect();
            let members = model.scores[at].iter();
            let members = members.map(|(member, score)| format!(" {score} {member}"));
            let members: String = members.collect();
            model.commands.push(format!("ZADD {key}{members}"));
        }
        for (at, (key, len)) in LISTS.into_iter().enumerate() {
            model.lists[at] = (0..len).map(|n| format!("element-{n}")).collect();
            let elements = model.lists[at].join(" ");
            model.commands.push(format!("RPUSH {key} {elements}"));
        }
        // These make the large list uneven, and leave changes of the rank indexes in the metadata.
        model.change(&mut rng, 23);
        model
    }

    /// Changes one element of each collection, `rounds` times.
    fn change(&mut self, rng: &mut Rng, rounds: usize) {
        for _ in 0..rounds {
            let (name, value) = &mut self.hash[rng.index(SMALL as usize)];
            *value = rng.next_u64().to_string();
            self.commands.push(format!("HSET hash {name} {value}"));
            for (scores, (key, len)) in self.scores.iter_mut().zip(SORTED_SETS) {
                let member = format!("m{}", rng.below(len));
                let score = rng.below(len);
                self.commands.push(format!("ZADD {key} {score} {member}"));
                scores.insert(member, score);
            }
            for (list, (key, _)) in self.lists.iter_mut().zip(LISTS) {
                let element = list.remove(rng.index(list.len()));
                self.commands.push(format!("LREM {key} 1 {element}"));
                self.commands.push(format!("RPUSH {key} {element}"));
                list.push(element);
            }
        }
    }

    fn send(&mut self, client: &mut Client) {
        for command in self.commands.drain(..) {
            client.line("", &command);
        }
    }

    fn check(&self, client: &mut Client) {
        let (names, values): (Vec<_>, Vec<_>) = self.hash.iter().cloned().unzip();
        assert_eq!(client.line("", "HKEYS hash"), json!(names));
        assert_eq!(client.line("", "HVALS hash"), json!(values));
        for (scores, (key, len)) in self.scores.iter().zip(SORTED_SETS) {
            let mut members: Vec<&String> = scores.keys().collect();
            members.sort_by_key(|member| scores[*member]);
            for (rank, member) in members.iter().enumerate().step_by(len as usize / 25) {
                assert_eq!(client.line("", &format!("ZRANK {key} {member}")), rank);
                let range = format!("ZRANGE {key} {rank} {rank}");
                assert_eq!(client.line("", &range), json!([member]));
            }
        }
        for (list, (key, _)) in self.lists.iter().zip(LISTS) {
            assert_eq!(client.line("", &format!("LRANGE {key} 0 -1")), json!(list));
            assert_eq!(client.line("", &format!("LINDEX {key} 77")), list[77]);
        }
    }
}

fn generate(release: Release, archive: &Path) {
    let test_dir = TestDir::new();
    for (name, flags) in [("single", &[][..]), ("node", &["--init-cluster"])] {
        let server = start(Some(&release.binary()), &test_dir.path(name), flags);
        let mut client = Client::new(&server, None);
        Model::stored().send(&mut client);
        client.ok("POST", "/v1/admin/flush", b"");
        server.kill();
    }
    let mut tar = Command::new("tar");
    tar.arg("-czf").arg(archive).arg("--exclude=BALLAST");
    tar.args(["single", "node"]);
    child::succeed(tar.current_dir(test_dir.dir.path()));
}

/// Checks the stored collections, changes them with this build, and checks them again.
fn change(server: &Server, model: &mut Model, seed: u64) {
    let mut client = Client::new(server, None);
    model.commands.clear();
    model.check(&mut client);
    model.change(&mut Rng::new(seed), sized(20, 60));
    model.send(&mut client);
    model.check(&mut client);
}

fn check(archive: &Path) {
    let test_dir = unpack(archive);
    for name in ["single", "node"] {
        let mut model = Model::stored();
        let server = start(None, &test_dir.path(name), &[]);
        change(&server, &mut model, 2);
        if name == "node" {
            let upgrade = ["cluster", "upgrade", "--yes", "--server", &server.address];
            test_dir.run(&upgrade).ok();
            change(&server, &mut model, 3);
        }
        server.kill();
        let server = start(None, &test_dir.path(name), &[]);
        model.check(&mut Client::new(&server, None));
    }
}

fn fixture(release: Release) -> PathBuf {
    let commit = release.commit();
    let name = format!("tests/it/released_data/{commit}-collections.tar.gz");
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn collections_of_the_second_release_can_be_changed() {
    check(&fixture(Release::Second));
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn collections_of_the_third_release_can_be_changed() {
    check(&fixture(Release::Third));
}

mod compat {
    use super::*;

    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn a_release_reads_the_changes_of_a_node_and_refuses_those_of_a_raised_server() {
        for release in [Release::Second, Release::Third] {
            let scratch = TestDir::new();
            let archive = scratch.path("collections.tar.gz");
            generate(release, &archive);
            if std::env::var_os("UPDATE").is_some() {
                fs::copy(&archive, fixture(release)).unwrap();
            }
            let test_dir = unpack(&archive);
            let mut model = Model::stored();
            let server = start(None, &test_dir.path("node"), &[]);
            change(&server, &mut model, 2);
            server.kill();
            let server = start(Some(&release.binary()), &test_dir.path("node"), &[]);
            change(&server, &mut model, 3);

            let server = start(None, &test_dir.path("single"), &[]);
            change(&server, &mut Model::stored(), 2);
            server.kill();
            let old = command_of(Some(&release.binary()));
            let Err(refused) = Server::of(spawn_through(old, &test_dir.path("single"), &[])) else {
                panic!("{release:?} has opened a newer format");
            };
            let reason = format!(" {}", formats::INCREMENTAL);
            assert!(refused.stderr.contains("unsupported format"), "{refused:?}");
            assert!(refused.stderr.contains(&reason), "{refused:?}");
        }
    }
}
