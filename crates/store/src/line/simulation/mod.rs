//! Runs the real line, lanes and pacer against simulated clients.

mod disk;
mod world;

use std::time::Duration;

use world::{Call, Habit, Rule, SECOND, Work, World};

const SMALL: Habit = Habit {
    user: 0,
    class: "small",
    work: Work::Read,
    cost: Duration::from_millis(4),
    timeout: Some(SECOND),
    states_timeout: false,
    retries: 0,
    loops_until: Duration::ZERO,
};
const LARGE: Habit = Habit {
    class: "large",
    cost: Duration::from_millis(30),
    ..SMALL
};
const PATIENT_LOOP: Habit = Habit {
    timeout: None,
    loops_until: Duration::from_secs(30),
    ..LARGE
};

fn seconds(count: u32) -> Duration {
    SECOND * count
}

/// The seconds of work that went into timely replies to the selected calls.
fn useful_work(world: &World, is_selected: impl Fn(&Call) -> bool) -> f64 {
    let calls = world.calls.iter();
    let timely = calls.filter(|call| call.latency.is_some() && is_selected(call));
    timely.map(|call| call.habit.cost.as_secs_f64()).sum()
}

fn is_all_timely_after(world: &World, time: Duration) -> bool {
    let mut later = world.calls.iter().filter(|call| call.sent >= time);
    later.all(|call| call.latency.is_some())
}

/// Whether a server at half of its capacity is well five seconds after a fault of three, with clients that retry twice.
fn recovers(
    habit: Habit,
    fault: fn(&mut World, Duration, Duration),
    without: Option<Rule>,
) -> bool {
    let mut world = World::new();
    world.without = without;
    world.add_arrivals(
        Duration::ZERO..seconds(15),
        0.5,
        Habit {
            retries: 2,
            ..habit
        },
    );
    fault(&mut world, seconds(2), seconds(3));
    world.run();
    is_all_timely_after(&world, seconds(10))
}

#[test]
fn each_kind_of_work_recovers_from_a_pause() {
    let mut habits = vec![Habit {
        work: Work::Script,
        ..SMALL
    }];
    for work in [Work::Inline, Work::Read] {
        habits.extend([SMALL, LARGE].map(|size| Habit { work, ..size }));
    }
    for habit in habits {
        for states_timeout in [false, true] {
            let habit = Habit {
                states_timeout,
                ..habit
            };
            assert!(recovers(habit, World::pause, None), "{habit:?}");
            assert!(
                !recovers(habit, World::pause, Some(Rule::DropUnawaited)),
                "{habit:?}"
            );
        }
    }
}

#[test]
fn gets_that_cost_less_than_their_connections_recover_from_a_pause() {
    let get = Habit {
        work: Work::Inline,
        cost: Duration::from_micros(500),
        ..SMALL
    };
    assert!(recovers(get, World::pause, None));
    assert!(!recovers(get, World::pause, Some(Rule::PaceConnections)));
}

#[test]
fn writes_recover_from_a_stall_of_the_disk_and_from_a_pause() {
    let put = Habit {
        work: Work::Write,
        states_timeout: true,
        ..SMALL
    };
    assert!(recovers(put, World::stall_disk, None));
    assert!(recovers(put, World::pause, None));
    assert!(!recovers(put, World::stall_disk, Some(Rule::RefuseWrites)));
}

/// The share of the capacity that goes into timely replies under a steady overload.
fn goodput(habit: Habit, load: f64, without: Option<Rule>) -> f64 {
    let mut world = World::new();
    world.without = without;
    world.add_arrivals(Duration::ZERO..seconds(10), load, habit);
    world.run();
    useful_work(&world, |call| {
        (seconds(5)..seconds(10)).contains(&call.sent)
    }) / 5.0
}

#[test]
fn an_overloaded_line_answers_most_of_its_capacity_in_time() {
    for states_timeout in [false, true] {
        for (load, least) in [(1.5, 0.6), (3.0, 0.7)] {
            let habit = Habit {
                states_timeout,
                ..LARGE
            };
            let goodput = goodput(habit, load, None);
            assert!(goodput > least, "{habit:?} x {load}: {goodput}");
        }
    }
    assert!(goodput(LARGE, 3.0, Some(Rule::NewestTurns)) < 0.7);
}

fn world_with(count: usize, habit: Habit) -> World {
    let mut world = World::new();
    for _ in 0..count {
        world.add(Duration::ZERO, habit);
    }
    world
}

#[test]
fn a_patient_burst_is_served() {
    for work in [Work::Inline, Work::Read, Work::Script, Work::Write] {
        let timeout = None;
        let mut world = world_with(
            2_000,
            Habit {
                work,
                timeout,
                ..SMALL
            },
        );
        world.run();
        assert!(is_all_timely_after(&world, Duration::ZERO), "{work:?}");
    }
}

#[test]
fn a_patient_client_is_served_among_hasty_ones() {
    for states_timeout in [false, true] {
        let mut world = world_with(1, PATIENT_LOOP);
        let hasty = Habit {
            states_timeout,
            ..LARGE
        };
        world.add_arrivals(Duration::ZERO..PATIENT_LOOP.loops_until, 3.0, hasty);
        world.run();
        let own = world.calls.iter().filter(|call| call.client == 0);
        let longest = own.map(|call| call.latency.unwrap()).max().unwrap();
        assert!(longest < seconds(3), "{longest:?}");
    }
}

#[test]
fn a_burst_of_new_connections_is_served_beside_busy_ones() {
    let get = Habit {
        work: Work::Inline,
        cost: Duration::from_micros(500),
        timeout: Some(seconds(3)),
        ..SMALL
    };
    let loops_until = seconds(10);
    let mut world = world_with(400, Habit { loops_until, ..get });
    for _ in 0..1_000 {
        world.add(seconds(5), get);
    }
    world.run();
    assert!(is_all_timely_after(&world, Duration::ZERO));
}

#[test]
fn a_cancellation_at_any_age_does_no_lasting_harm() {
    for age_ms in [1, 400, 700, 850] {
        // Serving all clients once takes 0.9 s, just under their timeout of 1 s.
        let loops_until = seconds(20);
        let mut world = World::new();
        for number in 0..220 {
            world.add(
                SMALL.cost * number,
                Habit {
                    loops_until,
                    ..SMALL
                },
            );
        }
        let timeout = Some(Duration::from_millis(age_ms));
        world.add(seconds(3), Habit { timeout, ..SMALL });
        world.run();
        assert!(is_all_timely_after(&world, seconds(4)), "{age_ms} ms");
    }
}

/// The median latency of one client that joins a crowd, and its share of the CPU.
fn beside(crowd: Habit, own: Habit) -> (Duration, f64) {
    let mut world = world_with(32, crowd);
    let client = world.add(Duration::ZERO, own);
    world.run();
    let calls = world.calls.iter().filter(|call| call.client == client);
    let mut latencies: Vec<_> = calls.map(|call| call.latency.unwrap()).collect();
    latencies.sort();
    let share = useful_work(&world, |call| call.client == client) / own.loops_until.as_secs_f64();
    (latencies[latencies.len() / 2], share)
}

#[test]
fn a_small_request_waits_for_no_round_of_large_ones_of_its_class() {
    let small = Habit {
        cost: Duration::from_millis(1),
        ..PATIENT_LOOP
    };
    for cost in [LARGE.cost, 10 * LARGE.cost, seconds(10)] {
        let (latency, _) = beside(
            Habit {
                cost,
                ..PATIENT_LOOP
            },
            small,
        );
        assert!(latency < LARGE.cost, "{cost:?}: {latency:?}");
    }
}

#[test]
fn users_get_equal_shares() {
    for cost in [LARGE.cost, seconds(10)] {
        let other = Habit {
            user: 1,
            ..PATIENT_LOOP
        };
        let (_, share) = beside(
            Habit {
                cost,
                ..PATIENT_LOOP
            },
            other,
        );
        assert!((0.45..0.55).contains(&share), "{share}");
    }
}
