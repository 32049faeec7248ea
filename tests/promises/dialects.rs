//! The operations of each legacy API, as `--legacy-apis` serves them. The tests of `firn-server` have every case.

use firn_testkit::http::Connection;

use crate::single::Single;

const JSON: &str = "Content-Type: application/json\r\n";

/// A method and a target, a body, and the status and the body of the response.
type Exchange = (&'static str, &'static str, u16, &'static str);

/// The exchanges must leave the key `a` deleted, and `b` with the value `2`.
#[track_caller]
fn check(exchanges: &[Exchange]) {
    let server = Single::start(&["--legacy-apis"]);
    for &(request, body, status, response) in exchanges {
        let (method, target) = request.split_once(' ').unwrap();
        let mut connection = Connection::open(&server.node.http).unwrap();
        let reply = connection
            .request_with(method, target, JSON, body.as_bytes())
            .unwrap();
        assert_eq!(
            (reply.status, reply.text().trim_end()),
            (status, response),
            "{request}"
        );
    }
    assert_eq!(server.http("GET", "/v1/keys/a", "").status, 404);
    assert_eq!(server.http("GET", "/v1/keys/b", "").text(), "2");
}

#[test]
fn kv_json() {
    check(&[
        ("POST /kv/a", r#"{"value":"1"}"#, 201, ""),
        ("GET /kv/a", "", 200, r#"{"key":"a","value":"1"}"#),
        (
            "POST /kv/batch",
            r#"[{"key":"b","value":"2"},{"key":"c","value":"3"}]"#,
            201,
            "",
        ),
        ("GET /kv/?start=a&end=b", "", 200, r#"{"a":"1","b":"2"}"#),
        ("DELETE /kv/a", "", 204, ""),
    ]);
}

#[test]
fn put_read() {
    check(&[
        ("POST /put", r#"{"key":"a","data":"1"}"#, 200, ""),
        ("GET /read?key=a", "", 200, "1"),
        ("POST /batchput", r#"{"b":"2","c":"3"}"#, 200, ""),
        (
            "GET /readrange?start=a&end=b",
            "",
            200,
            r#"{"a":"MQ==","b":"Mg=="}"#,
        ),
        ("DELETE /delete?key=a", "", 200, ""),
    ]);
}

/// This API has no batches and no ranges.
#[test]
fn v1_raw() {
    check(&[
        ("PUT /v1/a", "1", 201, ""),
        ("PUT /v1/b", "2", 201, ""),
        ("GET /v1/a", "", 200, "1"),
        ("DELETE /v1/a", "", 204, ""),
    ]);
}

#[test]
fn query() {
    check(&[
        ("PUT /?key=a&value=1", "", 200, ""),
        ("GET /?key=a", "", 200, "1"),
        (
            "POST /batchput",
            r#"{"Keys":["b","c"],"Values":["2","3"]}"#,
            200,
            "",
        ),
        ("GET /range?start=a&end=b", "", 200, r#"["1","2"]"#),
        ("DELETE /?key=a", "", 200, ""),
    ]);
}

#[test]
fn kv_verbs() {
    check(&[
        (
            "POST /kv/put",
            r#"{"key":"a","value":"1"}"#,
            200,
            r#"{"status":"ok"}"#,
        ),
        ("GET /kv/read/a", "", 200, r#"{"key":"a","value":"1"}"#),
        (
            "POST /kv/batch-put",
            r#"{"items":[{"key":"b","value":"2"}]}"#,
            200,
            r#"{"status":"ok","count":1}"#,
        ),
        (
            "GET /kv/read-range?start=b&end=c",
            "",
            200,
            r#"{"data":[{"key":"b","value":"2"}]}"#,
        ),
        ("DELETE /kv/delete/a", "", 200, r#"{"status":"deleted"}"#),
    ]);
}
