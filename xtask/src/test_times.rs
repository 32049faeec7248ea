//! Summarizes the times in a JUnit report of nextest.

use std::collections::BTreeMap;

const SLOWEST_TESTS: usize = 25;

struct Test<'a> {
    binary: &'a str,
    name: &'a str,
    seconds: f64,
}

/// A table of the slowest tests, and one of the test binaries. Tests run side by side, so the sums exceed the run.
pub(crate) fn summary(report: &str) -> String {
    let elements = report.split("<testcase").skip(1);
    let mut tests: Vec<Test<'_>> = elements.filter_map(parse_test).collect();
    tests.sort_by(|one, other| other.seconds.total_cmp(&one.seconds));
    let mut text = String::from("== slowest tests\n");
    for test in tests.iter().take(SLOWEST_TESTS) {
        text += &format!("{:7.1} s  {} {}\n", test.seconds, test.binary, test.name);
    }
    let mut binaries = BTreeMap::<&str, (usize, f64)>::new();
    for test in &tests {
        let (count, seconds) = binaries.entry(test.binary).or_default();
        *count += 1;
        *seconds += test.seconds;
    }
    text += "== sum of the tests of each binary\n";
    for (binary, (count, seconds)) in binaries {
        text += &format!("{seconds:7.1} s  {binary}: {count}\n");
    }
    text
}

fn parse_test(element: &str) -> Option<Test<'_>> {
    Some(Test {
        binary: attribute(element, "classname")?,
        name: attribute(element, "name")?,
        seconds: attribute(element, "time")?.parse().ok()?,
    })
}

fn attribute<'a>(element: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = element.split_once(&format!(" {name}=\""))?;
    Some(rest.split_once('"')?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_are_listed_slowest_first_and_summed_by_binary() {
        let report = r#"<testsuite name="io" tests="2">
            <testcase name="quick" classname="io" timestamp="2000-01-01T00:00:00Z" time="0.500"/>
            <testcase name="slow" classname="io" timestamp="2000-01-01T00:00:00Z" time="12.000">
                <failure type="test failure"/>
            </testcase>"#;
        let expected = [
            "== slowest tests",
            "   12.0 s  io slow",
            "    0.5 s  io quick",
            "== sum of the tests of each binary",
            "   12.5 s  io: 2",
        ];
        assert_eq!(Vec::from_iter(summary(report).lines()), expected);
    }
}
