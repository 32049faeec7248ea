//! Random list commands give the same results as a `VecDeque`.

use std::collections::VecDeque;

use firn_engine::ScanOptions;
use firn_io::rng::Rng;
use firn_testkit::checks::atomicity::{CommandLine, multi, run_all, texts, words};
use firn_testkit::resp::{Reply, bulk, ok};

use super::start;

/// Two lists, `0` and `1`, and the commands that led to them with their expected replies.
struct Model {
    rng: Rng,
    lists: [VecDeque<String>; 2],
    element_count: usize,
    steps: Vec<(String, Reply)>,
}

fn array<'a>(elements: impl IntoIterator<Item = &'a String>) -> Reply {
    Reply::Array(elements.into_iter().map(|element| bulk(element)).collect())
}

impl Model {
    fn new_element(&mut self) -> String {
        self.element_count += 1;
        format!("e{}", self.element_count)
    }

    /// An index that is often near an end, and sometimes negative or out of range. Also returns it resolved.
    fn index(&mut self, key: usize) -> (i64, i64) {
        let len = self.lists[key].len() as i64;
        let at = match self.rng.below(3) {
            0 => self.rng.below(3) as i64,
            1 => len - self.rng.below(4) as i64,
            _ => self.rng.below(len as u64 + 1) as i64,
        };
        let index = if self.rng.one_in(2) { at - len } else { at };
        (index, if index < 0 { index + len } else { index })
    }

    fn range(&mut self, key: usize) -> (String, VecDeque<String>) {
        let (mut start, mut stop) = (self.index(key), self.index(key));
        if start.1 > stop.1 && !self.rng.one_in(10) {
            std::mem::swap(&mut start, &mut stop);
        }
        let numbered = self.lists[key].iter().cloned().zip(0..);
        let inside = numbered.filter(|(_, at)| (start.1..=stop.1).contains(at));
        (
            format!("{} {}", start.0, stop.0),
            inside.map(|(element, _)| element).collect(),
        )
    }

    fn put(&mut self, key: usize, is_left: bool, element: String) {
        if is_left {
            self.lists[key].push_front(element)
        } else {
            self.lists[key].push_back(element)
        }
    }

    fn take(&mut self, key: usize, is_left: bool) -> Option<String> {
        if is_left {
            self.lists[key].pop_front()
        } else {
            self.lists[key].pop_back()
        }
    }

    fn push(&mut self, key: usize, is_left: bool, elements: Vec<String>) {
        let line = format!(
            "{}PUSH {key} {}",
            if is_left { "L" } else { "R" },
            elements.join(" ")
        );
        elements
            .into_iter()
            .for_each(|element| self.put(key, is_left, element));
        self.steps
            .push((line, Reply::Int(self.lists[key].len() as i64)));
    }

    fn pop(&mut self, key: usize, is_left: bool, count: usize) {
        let taken: Vec<String> = (0..count).map_while(|_| self.take(key, is_left)).collect();
        let reply = if taken.is_empty() {
            Reply::NullArray
        } else {
            array(&taken)
        };
        self.steps.push((
            format!("{}POP {key} {count}", if is_left { "L" } else { "R" }),
            reply,
        ));
    }

    fn remove(&mut self, key: usize, count: i64, element: &str) {
        let list = &mut self.lists[key];
        let mut found: Vec<usize> = (0..list.len()).filter(|at| list[*at] == element).collect();
        if count < 0 {
            found.reverse();
        }
        found.truncate(if count == 0 {
            usize::MAX
        } else {
            count.unsigned_abs() as usize
        });
        found.sort_unstable();
        found.iter().rev().for_each(|at| drop(list.remove(*at)));
        self.steps.push((
            format!("LREM {key} {count} {element}"),
            Reply::Int(found.len() as i64),
        ));
    }

    fn insert(&mut self, key: usize, is_before: bool, pivot: &str) -> String {
        let element = self.new_element();
        let list = &mut self.lists[key];
        let reply = match list.iter().position(|one| one == pivot) {
            Some(at) => {
                list.insert(at + usize::from(!is_before), element.clone());
                list.len() as i64
            }
            None => -i64::from(!list.is_empty()),
        };
        let side = if is_before { "BEFORE" } else { "AFTER" };
        self.steps.push((
            format!("LINSERT {key} {side} {pivot} {element}"),
            Reply::Int(reply),
        ));
        element
    }

    fn step(&mut self) {
        let (key, is_left) = (self.rng.index(2), self.rng.one_in(2));
        let (index, at) = self.index(key);
        let at = usize::try_from(at)
            .ok()
            .filter(|at| *at < self.lists[key].len());
        let chosen = at.map(|at| self.lists[key][at].clone());
        let count = [1, 1, 2, 3, 70, 140][self.rng.index(6)];
        match self.rng.below(16) {
            0 | 1 => {
                let elements = (0..count).map(|_| self.new_element()).collect();
                self.push(key, is_left, elements);
            }
            2 => {
                // A gap of any width next to an end, and usually an insert into it.
                let (width, edge) = ([1, 2, 130, 256, 520][self.rng.index(5)], self.new_element());
                self.push(
                    key,
                    is_left,
                    [vec!["gap".into(); width], vec![edge.clone()]].concat(),
                );
                if !self.rng.one_in(4) {
                    self.remove(key, 0, "gap");
                    self.insert(key, !is_left, &edge);
                }
            }
            3..=5 => self.pop(key, is_left, count),
            6 => self.remove(key, [0, 1, -1, 100, -100][count % 5], "gap"),
            7 => self.remove(key, 1, &chosen.unwrap_or("none".into())),
            8 | 9 => {
                let mut pivot = chosen.unwrap_or("none".into());
                for _ in 0..count.min(12) {
                    let is_before = self.rng.one_in(2);
                    pivot = self.insert(key, is_before, &pivot);
                }
            }
            10 => {
                if let Some(at) = at {
                    // Some elements exceed the inline limit by their size alone.
                    let element =
                        self.new_element() + &"x".repeat(if count > 100 { 4_100 } else { 0 });
                    self.steps
                        .push((format!("LSET {key} {index} {element}"), ok()));
                    self.lists[key][at] = element;
                }
            }
            11 => {
                let (range, kept) = self.range(key);
                self.lists[key] = kept;
                self.steps.push((format!("LTRIM {key} {range}"), ok()));
            }
            12 => {
                let (to, to_left) = (self.rng.index(2), self.rng.one_in(2));
                let moved = self.take(key, is_left);
                let side = |is_left| if is_left { "LEFT" } else { "RIGHT" };
                let line = format!("LMOVE {key} {to} {} {}", side(is_left), side(to_left));
                self.steps
                    .push((line, moved.as_deref().map_or(Reply::Null, bulk)));
                moved
                    .into_iter()
                    .for_each(|element| self.put(to, to_left, element));
            }
            13 if !self.lists[key].is_empty() => {
                self.lists[1 - key] = self.lists[key].clone();
                self.steps.push(if is_left {
                    (format!("COPY {key} {} REPLACE", 1 - key), Reply::Int(1))
                } else {
                    self.lists[key].clear();
                    (format!("RENAME {key} {}", 1 - key), ok())
                });
            }
            14 => {
                let reply = chosen.as_deref().map_or(Reply::Null, bulk);
                self.steps.push((format!("LINDEX {key} {index}"), reply));
            }
            _ => {
                let (range, inside) = self.range(key);
                self.steps
                    .push((format!("LRANGE {key} {range}"), array(&inside)));
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn lists_behave_like_a_deque() {
    let (server, mut client) = start().await;
    for seed in 0..8 {
        client.line("DEL 0 1").await;
        let mut model = Model {
            rng: Rng::new(seed),
            lists: Default::default(),
            element_count: 0,
            steps: Vec::new(),
        };
        for round in 0..40 {
            (0..5).for_each(|_| model.step());
            for (key, list) in model.lists.iter().enumerate() {
                model
                    .steps
                    .push((format!("LLEN {key}"), Reply::Int(list.len() as i64)));
                model
                    .steps
                    .push((format!("LRANGE {key} 0 -1"), array(list)));
            }
            let steps = std::mem::take(&mut model.steps);
            let commands: Vec<CommandLine> = steps.iter().map(|(line, _)| words(line)).collect();
            let replies = if model.rng.one_in(2) {
                multi(&mut client, &commands).await
            } else {
                run_all(&mut client, &commands).await
            };
            for ((line, expected), reply) in steps.iter().zip(&replies) {
                assert!(reply == expected, "seed {seed}, round {round}: {line:.60}");
            }
        }
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn inserts_into_one_gap_keep_row_keys_short() {
    let (server, mut client) = start().await;
    let tail: Vec<String> = (0..200).map(|n| format!("t{n}")).collect();
    client
        .line(&format!("RPUSH list head {}", tail.join(" ")))
        .await;
    let inserted: Vec<String> = (0..1_200).map(|n| format!("i{n}")).collect();
    let insert = |element| words(&format!("LINSERT list AFTER head {element}"));
    run_all(
        &mut client,
        &inserted.iter().map(insert).collect::<Vec<_>>(),
    )
    .await;
    let all = texts(&client.line("LRANGE list 1 -1").await);
    assert!(all.iter().eq(inserted.iter().rev().chain(&tail)));
    {
        let db = server.service.store().engine();
        for namespace in db.namespaces() {
            let mut scan = db.scan(&namespace, ScanOptions::all()).unwrap();
            while scan.next().unwrap() {
                assert!(scan.key().len() < 80, "{} bytes", scan.key().len());
            }
        }
    }
    server.stop().await;
}
