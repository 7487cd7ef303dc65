//! Lists the slowest tests of a run, from the JUnit report of cargo-nextest.

/// Number of tests in the list.
const COUNT: usize = 10;

/// Lines with the slowest tests of a report, the slowest first. Empty if it has no tests.
pub(super) fn table(report: &str) -> String {
    // XML escapes `<` and `>` in attributes and in the output of tests.
    let tags = report.split("<testcase").skip(1).filter_map(|rest| Some(rest.split_once('>')?.0));
    let mut tests: Vec<(f64, &str, &str)> = tags
        .filter_map(|tag| {
            Some((
                attribute(tag, "time")?.parse().ok()?,
                attribute(tag, "classname")?,
                attribute(tag, "name")?,
            ))
        })
        .collect();
    tests.sort_by(|a, b| b.0.total_cmp(&a.0));
    let heading = tests.first().map(|_| "== slowest tests\n".to_owned());
    let lines =
        tests.iter().take(COUNT).map(|(time, binary, name)| format!("{time:>7.1} s  {binary} {name}\n"));
    heading.into_iter().chain(lines).collect()
}

fn attribute<'a>(tag: &'a str, name: &str) -> Option<&'a str> {
    Some(tag.split_once(&format!(" {name}=\""))?.1.split_once('"')?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ten_slowest_tests_are_listed_in_order() {
        let case =
            |n| format!(r#"<testcase name="a::t{n}" classname="e2e::main" timestamp="x" time="{n}.04"/>"#);
        let cases: String = (1..=12).map(case).collect();
        let table = table(&format!(r#"<testsuites name="run" time="99.0">{cases}</testsuites>"#));
        let lines: Vec<_> = table.lines().collect();
        assert_eq!(lines.len(), 11, "{table}");
        assert_eq!([lines[1], lines[10]], ["   12.0 s  e2e::main a::t12", "    3.0 s  e2e::main a::t3"]);
        assert_eq!(super::table(""), "");
    }
}
