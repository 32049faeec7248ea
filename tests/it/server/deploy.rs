//! Checks `deploy/`: the server exports every metric used by a panel or an alert, and accepts every setting used by the
//! image, the compose file or the systemd unit. Every alert has a test.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use firn_testkit::certificates::{authority, issue};
use firn_testkit::http::Connection;
use firn_testkit::process::{Server, TestDir, child, command};
use serde_json::Value;

fn deploy(name: &str) -> String {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("deploy")
        .join(name);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Names of metrics in an expression.
fn metrics_in(expression: &str) -> BTreeSet<String> {
    let is_separator = |c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == ':');
    let words = expression
        .split(is_separator)
        .filter(|w| w.starts_with("firn_"));
    words.map(str::to_owned).collect()
}

/// Every string under a key named `expr`.
fn expressions(value: &Value, found: &mut Vec<String>) {
    match value {
        Value::Object(members) => {
            for (key, value) in members {
                match value {
                    Value::String(text) if key == "expr" || key == "query" => {
                        found.push(text.clone());
                    }
                    value => expressions(value, found),
                }
            }
        }
        Value::Array(items) => items.iter().for_each(|item| expressions(item, found)),
        _ => {}
    }
}

/// The sample names that a metrics page can contain, derived from its declared metric types.
fn samples(page: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for line in page.lines() {
        let Some((name, kind)) = line
            .strip_prefix("# TYPE ")
            .and_then(|described| described.split_once(' '))
        else {
            continue;
        };
        match kind {
            "histogram" => {
                names.extend(["_bucket", "_sum", "_count"].map(|suffix| format!("{name}{suffix}")));
            }
            _ => {
                names.insert(name.to_owned());
            }
        }
    }
    names
}

/// The metrics that a cluster's first node exports after some requests, once it is a shard.
fn exported() -> BTreeSet<String> {
    let test_dir = TestDir::new();
    let backups = test_dir.path("backups");
    let backups = backups.to_str().unwrap();
    let certificates = test_dir.path("certificates");
    fs::create_dir(&certificates).unwrap();
    let ca = authority(1);
    let files = issue(&certificates, &ca, &[&ca], "127.0.0.1");
    let flags = [
        "--peer-cert",
        files.cert.to_str().unwrap(),
        "--peer-key",
        files.key.to_str().unwrap(),
        "--peer-ca",
        files.ca.to_str().unwrap(),
        "--peer-addr",
        "127.0.0.1:0",
        "--init-cluster",
        "--backup-to",
        backups,
    ];
    let server = Server::start(&test_dir.path("data"), &flags);
    let mut connection = Connection::open(&server.address).unwrap();
    for (method, target) in [("PUT", "/v1/keys/k"), ("GET", "/v1/keys/k")] {
        let reply = connection.request(method, target, b"v").unwrap();
        assert!(reply.status < 300, "{reply:?}");
    }
    let reply = connection.request("POST", "/v1/shards/enable", b"");
    assert_eq!(reply.as_ref().unwrap().status, 200, "{reply:?}");
    let page = connection.request("GET", "/metrics", b"").unwrap();
    samples(std::str::from_utf8(&page.body).unwrap())
}

#[test]
fn dashboards_and_alerts_name_metrics_that_exist() {
    let exported = exported();
    let mut missing = BTreeSet::new();
    let mut check = |source: &str, expression: &str| {
        let unknown = metrics_in(expression).into_iter();
        for name in unknown.filter(|name| !exported.contains(name)) {
            missing.insert(format!("{source}: there is no metric {name}"));
        }
    };
    let dashboard: Value = serde_json::from_str(&deploy("grafana/dashboards/firn.json")).unwrap();
    let mut found = Vec::new();
    expressions(&dashboard, &mut found);
    assert!(found.len() > 20, "{} expressions", found.len());
    for expression in &found {
        check("dashboard", expression);
    }
    for rules in ["prometheus/alerts.yml", "prometheus/alerts_test.yml"] {
        let text = deploy(rules);
        assert!(!metrics_in(&text).is_empty(), "{rules}");
        for line in text.lines().filter(|line| !line.trim().starts_with('#')) {
            check(rules, line);
        }
    }
    let missing: Vec<_> = missing.into_iter().collect();
    assert!(missing.is_empty(), "\n{}", missing.join("\n"));
}

/// The rules that tests claim with a doc comment "Alerts: Name, Name", each with the source of its test.
fn alert_tests(source: &str) -> Vec<(&str, &str)> {
    let mut found = Vec::new();
    for marked in source.split("\n/// Alerts: ").skip(1) {
        let (names, rest) = marked.split_once('\n').unwrap();
        let (test, _) = rest.split_once("\n}\n").unwrap();
        let is_test = test.contains("#[test]") || test.contains("#[tokio::test");
        let runs_in_ci =
            !test.contains("#[ignore") || test.contains("#[ignore = \"slow: cargo xtask test");
        assert!(is_test && runs_in_ci, "{names}: not a test that runs");
        found.extend(names.split(", ").map(|name| (name, test)));
    }
    found
}

/// The text of every Rust file below `dir`.
fn rust_sources(dir: &Path) -> Vec<String> {
    let mut sources = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources.extend(rust_sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.push(fs::read_to_string(path).unwrap());
        }
    }
    sources
}

#[test]
fn every_alert_has_a_test_that_causes_it() {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let mut sources = rust_sources(&root.join("tests/it"));
    sources.extend(rust_sources(&root.join("crates/server/tests")));
    let mut tests: Vec<_> = sources
        .iter()
        .flat_map(|source| alert_tests(source))
        .collect();
    let rules = deploy("prometheus/alerts.yml");
    for rule in rules.split("- alert: ").skip(1) {
        let (name, rest) = rule.split_once('\n').unwrap();
        let metrics = metrics_in(rest.split_once("labels:").unwrap().0);
        let is_tested = tests.iter().any(|(tested, test)| {
            *tested == name && (metrics.is_empty() || !metrics_in(test).is_disjoint(&metrics))
        });
        assert!(
            is_tested,
            "{name} needs a test that has the doc comment `/// Alerts: {name}` and reads one of {metrics:?}"
        );
        tests.retain(|(tested, _)| *tested != name);
    }
    let unknown: Vec<_> = tests.iter().map(|(name, _)| name).collect();
    assert!(unknown.is_empty(), "there are no rules {unknown:?}");
}

/// Grafana shows nothing for a panel without a data source or with a duplicate ID.
#[test]
fn the_dashboard_is_well_formed() {
    let dashboard: Value = serde_json::from_str(&deploy("grafana/dashboards/firn.json")).unwrap();
    let variables = dashboard["templating"]["list"].as_array().unwrap();
    for name in ["datasource", "namespace", "job"] {
        assert!(variables.iter().any(|it| it["name"] == name), "{name}");
    }
    let mut numbers = BTreeSet::new();
    let rows = dashboard["panels"].as_array().unwrap();
    let folded = rows.iter().filter_map(|row| row["panels"].as_array());
    for panel in rows.iter().chain(folded.flatten()) {
        let title = &panel["title"];
        assert!(numbers.insert(panel["id"].as_u64().unwrap()), "{title}");
        if panel["type"] == "row" {
            continue;
        }
        assert_eq!(panel["datasource"]["uid"], "${datasource}", "{title}");
        let targets = panel["targets"].as_array().unwrap();
        for target in targets {
            let expression = target["expr"].as_str().unwrap();
            let of_store = expression.matches(r#"{namespace=~"$namespace",job="$job""#);
            assert_eq!(of_store.count(), expression.matches('{').count(), "{title}");
        }
        assert!(!targets.is_empty(), "{title}");
        assert!(panel["gridPos"]["w"].as_u64().unwrap() <= 24, "{title}");
    }
}

#[test]
fn settings_that_are_named_exist() {
    let printed = child::output(command().args(["serve", "--help"]));
    let help = String::from_utf8(printed.stdout).unwrap();
    let compose_variables = ["FIRN_IMAGE", "FIRN_MEMORY"];
    for file in [
        "docker/Dockerfile",
        "compose/compose.yaml",
        "systemd/firn.service",
    ] {
        let text = deploy(file);
        let is_separator = |c: char| !(c.is_ascii_uppercase() || c == '_');
        let names = text.split(is_separator).filter(|w| w.starts_with("FIRN_"));
        for name in names.filter(|name| !compose_variables.contains(name)) {
            let flag = name.trim_start_matches("FIRN_").to_lowercase();
            let flag = format!("--{}", flag.replace('_', "-"));
            assert!(help.contains(&flag), "{file}: {name}: there is no {flag}");
        }
    }
}

#[test]
fn the_checks_detect_violations() {
    let names = metrics_in("sum by (le) (rate(firn_a_bucket{x=\"firn\"}[5m])) / firn_b > 1");
    assert_eq!(
        names.into_iter().collect::<Vec<_>>(),
        ["firn_a_bucket", "firn_b"]
    );
    let page = "# HELP x y\n# TYPE firn_a histogram\n# TYPE firn_b gauge\nfirn_b 1\n";
    let found = samples(page);
    assert!(
        found.contains("firn_a_bucket") && found.contains("firn_b") && !found.contains("firn_a")
    );
}
