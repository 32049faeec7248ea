use firn_api::http::Problem;
use serde_json::{Value, json};

use super::*;

fn vectors() -> Value {
    serde_json::from_str(include_str!(
        "../../../../../tests/clients/packages/policy.json"
    ))
    .unwrap()
}

/// Adds the members that `given` lacks from the vectors' defaults.
fn with_defaults(name: &str, given: &Value) -> Value {
    let mut all = vectors()["defaults"][name].as_object().unwrap().clone();
    all.extend(given.as_object().unwrap().clone());
    all.into()
}

fn time(milliseconds: &Value) -> Duration {
    Duration::from_millis(milliseconds.as_u64().unwrap())
}

/// The members `retries` and `may_apply_twice` are this client's own.
fn policy_of(start: &Value) -> Policy {
    let start = with_defaults("start", start);
    let key = match start["key"].as_str().unwrap() {
        "none" => Key::Missing,
        "random" => Key::Random,
        "own" => Key::Own,
        other => panic!("unknown key {other}"),
    };
    let known = Start {
        addresses: start["addresses"].as_u64().unwrap() as usize,
        is_write: start["is_write"] == true,
        key,
        is_renewal: start["is_renewal"] == true,
        silence_limit: time(&start["silence_limit_ms"]),
        retries: start["retries"].as_u64().map(|retries| retries as u32),
        may_apply_twice: start["may_apply_twice"] == true,
        may_have_large_reply: false,
    };
    Policy::new(known, start["address"].as_u64().unwrap() as usize)
}

fn error_of(failed: &Value) -> Error {
    let kind = match failed["code"].as_str().unwrap() {
        "unreachable" if failed["has_bad_certificate"] == true => ErrorKind::Tls,
        "unreachable" => ErrorKind::Unreachable,
        "no_response" if failed["has_timed_out"] == true => ErrorKind::Deadline,
        "no_response" => ErrorKind::Unknown,
        name => return Error::api(Problem::new(Code::from_name(name).unwrap(), "refused")),
    };
    Error::new(kind, "failed")
}

/// Returns the decision and the next state, with the names of the vectors.
fn step(policy: &mut Policy, origin: Instant, failed: &Value) -> Value {
    let failed = with_defaults("failed", failed);
    let error = error_of(&failed);
    let is_gateway_refusal = failed["is_gateway_refusal"] == true;
    // The server suggests a delay with these errors, and with no others.
    let has_delay = is_gateway_refusal
        || error
            .code()
            .is_some_and(|code| code.is_transient() || code == Code::NotLeader);
    let decision = policy.on_failure(&FailedAttempt {
        error: &error,
        has_timed_out: failed["has_timed_out"] == true,
        is_of_one_op: failed["is_of_one_op"] == true,
        is_gateway_refusal,
        has_first_attempt: failed["has_first_attempt"] == true,
        retry_after: has_delay.then(|| time(&failed["retry_after_ms"])),
        duration: time(&failed["duration_ms"]),
        now: origin + time(&failed["now_ms"]),
        time_left: time(&failed["time_left_ms"]),
        key_age: time(&failed["key_age_ms"]),
        token_wait: time(&failed["token_wait_ms"]),
        has_had_reply: failed["has_had_reply"] == true,
        random: failed["random"].as_f64().unwrap(),
    });
    json!({
        "action": format!("{:?}", decision.action).to_lowercase(),
        "pause_ms": decision.pause.as_micros() as f64 / 1_000.0,
        "moves_client": decision.moves_client,
        "takes_token": decision.takes_token,
        "keeps_connection": !decision.frees_connection,
        "address": policy.address,
        "has_key": policy.has_key,
        "is_in_doubt": policy.is_in_doubt,
        "silence_limit_ms": policy.silence_limit.as_millis() as u64,
        "is_trusting": policy.is_trusting,
    })
}

fn check(case: &Value) {
    let origin = Instant::now();
    let mut policy = policy_of(&case["start"]);
    for (index, given) in case["steps"].as_array().unwrap().iter().enumerate() {
        let actual = step(&mut policy, origin, &given["failed"]);
        for (member, expected) in given["expect"].as_object().unwrap() {
            let place = format!("{member} after step {index} of {}", case["name"]);
            if expected.is_number() {
                assert_eq!(actual[member].as_f64(), expected.as_f64(), "{place}");
            } else {
                assert_eq!(actual[member], *expected, "{place}");
            }
        }
    }
}

#[test]
fn the_vectors_of_all_clients_hold() {
    let vectors = vectors();
    let cases = vectors["cases"].as_array().unwrap();
    assert!(!cases.is_empty());
    cases.iter().for_each(check);
}

#[test]
fn a_counted_retry_is_a_round_of_all_addresses() {
    let unreachable = json!({"code": "unreachable"});
    check(&json!({
        "start": {"addresses": 2, "retries": 1},
        "steps": [
            {"failed": unreachable, "expect": {"action": "retry", "pause_ms": 0}},
            {"failed": unreachable, "expect": {"action": "retry", "pause_ms": 50}},
            {"failed": unreachable, "expect": {"action": "retry", "pause_ms": 0}},
            {"failed": unreachable, "expect": {"action": "fail"}},
        ],
    }));
}

#[test]
fn counted_retries_at_one_address_do_not_repeat_a_long_wait() {
    check(&json!({
        "start": {"retries": 9},
        "steps": [
            {"failed": {"code": "no_leader", "duration_ms": 4_999}, "expect": {"action": "retry"}},
            {"failed": {"code": "no_leader", "duration_ms": 5_000}, "expect": {"action": "fail"}},
        ],
    }));
}

#[test]
fn a_write_that_may_apply_twice_needs_no_key_but_stays_in_doubt() {
    check(&json!({
        "start": {"is_write": true, "may_apply_twice": true},
        "steps": [
            {"failed": {"code": "no_response"}, "expect": {"action": "retry"}},
            {"failed": {"code": "invalid_argument"}, "expect": {"action": "unknown"}},
        ],
    }));
}

#[test]
fn the_pauses_of_a_renewal_do_not_grow_after_silence() {
    let silence = |now_ms| json!({"code": "no_response", "has_timed_out": true, "now_ms": now_ms});
    check(&json!({
        "start": {"is_renewal": true},
        "steps": [
            {"failed": silence(0), "expect": {"pause_ms": 5}},
            {"failed": silence(3_000), "expect": {"pause_ms": 5}},
            {"failed": {"code": "no_leader", "now_ms": 3_000}, "expect": {"pause_ms": 500}},
        ],
    }));
}
