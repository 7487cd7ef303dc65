//! Tests of the lint rules on source trees of a few lines. Each rule is tested with code that violates it, and with
//! code that does not.

use super::tree::Tree;
use super::{Finding, check, env_vars, log_events};

/// Findings in the format `path:line: rule`.
fn places<const N: usize>(files: [(&str, &str); N]) -> Vec<String> {
    let place = |finding: &Finding| format!("{}:{}: {}", finding.path, finding.line, finding.rule);
    check(&Tree::from(files)).iter().map(place).collect()
}

/// Findings in a Rust file with this code after a valid header.
fn in_file(path: &str, code: &str) -> Vec<String> {
    let text = format!("//! Header.\n{code}");
    places([(path, text.as_str())])
}

#[test]
fn a_file_has_a_header() {
    assert_eq!(places([("xtask/src/a.rs", "fn a() {}\n")]), ["xtask/src/a.rs:1: header"]);
    let header = |words: usize| {
        format!("//! {}end of it. More follows,\n//! of any length.\n", "a ".repeat(words - 3))
    };
    assert_eq!(places([("xtask/src/a.rs", header(15).as_str())]), [""; 0]);
    assert_eq!(places([("xtask/src/a.rs", header(16).as_str())]), ["xtask/src/a.rs:1: first-sentence"]);
    assert_eq!(places([("xtask/src/a.rs", "//! Says why.\nfn a() {}\n")]), [""; 0]);
    let paragraphs = format!("//! Says why.\n//!\n//! {}\n", "ossc ".repeat(20));
    assert_eq!(places([("xtask/src/a.rs", paragraphs.as_str())]), [""; 0]);
}

#[test]
fn a_facade_stands_beside_its_folder() {
    assert_eq!(
        in_file("ossc-agent/crates/origin/src/mod.rs", ""),
        ["ossc-agent/crates/origin/src/mod.rs:1: mod-rs"]
    );
}

#[test]
fn a_file_without_a_mod_item_is_an_orphan() {
    let tree = |item| places([("xtask/src/a.rs", item), ("xtask/src/a/b.rs", "//! Tests.\n")]);
    assert_eq!(tree("//! Facade.\n#[cfg(test)]\nmod b;\n"), [""; 0]);
    assert_eq!(tree("//! Facade.\nmod c;\n"), ["xtask/src/a/b.rs:1: orphan"]);
    assert_eq!(
        places([("xtask/src/main.rs", "//! Main.\n"), ("xtask/src/lib.rs", "//! Library.\n")]),
        [""; 0]
    );
}

#[test]
fn unsafe_is_allowed_in_few_files() {
    let cases = [
        ("ossc-agent/crates/modeldir/src/lib.rs", false),
        ("ossc-agent/crates/sys/src/lib.rs", true),
        ("ossc-agent/src/agent/sys.rs", false),
        ("ossc-ebpf/src/main.rs", true),
        ("ossc-common/src/lib.rs", true),
        ("tests/e2e/src/sys.rs", true),
        ("tests/e2e/src/reader.rs", false),
        ("xtask/src/sys.rs", false),
    ];
    for (path, allowed) in cases {
        for code in ["#![expect(unsafe_code, reason = \"r\")]\n", "    #[allow(unsafe_code)]\n"] {
            assert_eq!(in_file(path, code).contains(&format!("{path}:2: unsafe")), !allowed, "{path}");
        }
    }
    assert_eq!(in_file("xtask/src/a.rs", "#![deny(unsafe_code)]\n// #[allow(unsafe_code)]\n"), [""; 0]);
}

#[test]
fn a_dependency_has_its_reason() {
    let cases = [
        ("# Why.\na = \"1\"\n", &[][..]),
        ("a = \"1\"\n", &[2][..]),
        ("# Why.\na = \"1\"\nb = \"1\"\nc = \"1\"\nd = \"1\"\n", &[6][..]),
        ("# Why.\na = \"1\"\n\nb = \"1\"\n", &[5][..]),
        ("ours = { path = \"ours\" }\na = \"1\"\n", &[3][..]),
        ("# Why.\na = \"1\"\n[profile.dev]\nopt-level = 1\n", &[][..]),
    ];
    for (table, lines) in cases {
        let expected: Vec<String> =
            lines.iter().map(|line| format!("Cargo.toml:{line}: dependency")).collect();
        assert_eq!(
            places([("Cargo.toml", &format!("[workspace.dependencies]\n{table}"))]),
            expected,
            "{table}"
        );
    }
}

#[test]
fn a_link_leads_to_a_file_and_a_heading() {
    let cases = [
        ("[a](b.md)", true),
        ("[a](b.md#one-part)", true),
        ("[a](b.md#gone)", false),
        ("[a](b.md#comment)", false),
        ("[a](#gone)", false),
        ("see docs/b.md.", true),
        ("see docs/gone.md.", false),
        ("[a](../README.md \"title\")", true),
        ("[a](/docs/b.md), [c](gone.md)", false),
        ("[a](../xtask/src/)", true),
        ("[a](../xtask/gone/)", false),
        ("[a](../../README.md)", false),
        ("[a]: gone.md", false),
        ("# Part\n[a](https://example.com/x#y), [b](#part), [c](mailto:a@example.com)", true),
        ("`[a](gone.md)`", true),
        ("```\n[a](gone.md)\n```", true),
        ("```\ncode\n```\n[a](gone.md)", false),
    ];
    for (text, kept) in cases {
        let found = places([
            ("README.md", ""),
            ("docs/a.md", text),
            ("docs/b.md", "## One `part`?\n```\n# comment\n```"),
            ("xtask/src/main.rs", "//! Header.\n"),
        ]);
        assert_eq!(found.is_empty(), kept, "{text}: {found:?}");
    }
}

#[test]
fn the_lists_of_tests_name_tests_that_exist() {
    let config = "test(#a::loads) | test(#a::lo*) | test(#a::*)\ntest(#a::gone)\ntest(#b::*)\n";
    let found =
        places([(".config/nextest.toml", config), ("tests/e2e/tests/a.rs", "//! A.\nfn loads() {}\n")]);
    assert_eq!(found, [".config/nextest.toml:2: test-lists", ".config/nextest.toml:3: test-lists"]);
}

#[test]
fn the_list_of_log_events_has_the_names_in_the_code() {
    let code = "//! A.\ninfo!(event = \"started\", \"text\");\nwarn!(event = \"failed\", \"text\");\n";
    let with_list = |list| places([("ossc-agent/src/a.rs", code), (log_events::LIST, list)]);
    assert_eq!(with_list("failed\nstarted\n"), [""; 0]);
    assert_eq!(with_list("started\n"), ["ossc-agent/src/a.rs:3: log-events"]);
    assert_eq!(with_list("failed\ngone\nstarted\n"), ["docs/reference/log-events.txt:2: log-events"]);
}

#[test]
fn only_names_that_the_product_logs_are_log_events() {
    let list = |path, code| log_events::list(&Tree::from([(path, code)]));
    for (code, expected) in [
        ("info!(event = \"a\", way = \"b\", \"text\");", "a\n"),
        ("info!(target: \"t\", event = \"a\");\nf(\"b\");", "a\n"),
        ("info!(\n    event = if c {\n \"b\"\n} else { \"a\" },\n    \"text\"\n);", "a\nb\n"),
        ("for (event, names) in [(\"a\", x), (\"b\", y)] {\n    info!(event, \"text\");\n}", "a\nb\n"),
        ("let event = read(\"a\");", ""),
        ("info!(last_event = \"a\", \"text\");", ""),
        ("// info!(event = \"a\", \"text\");", ""),
        ("#[cfg(test)]\nmod tests {\n    info!(event = \"a\", \"text\");\n}", ""),
    ] {
        assert_eq!(list("ossc-agent/src/a.rs", code), expected, "{code}");
    }
    for path in ["ossc-agent/src/tests.rs", "ossc-agent/src/tests/a.rs", "xtask/src/a.rs"] {
        assert_eq!(list(path, "info!(event = \"a\", \"text\");"), "", "{path}");
    }
}

#[test]
fn the_product_names_a_variable_by_its_constant() {
    for (code, is_stray) in [
        (r#"fn f() { get("OSSC_FROM"); }"#, true),
        (r#"const NAME: &CStr = c"OSSC_FROM";"#, true),
        (r##"const NAME: &str = r#"OSSC_FROM"#;"##, true),
        (r#"fn f() { format!("OSSC_FROM={url}"); }"#, true),
        (r#"fn f() { format!("OSSC_VOLUME_{key}"); }"#, true),
        (r#"struct A { #[arg(env = "OSSC_FROM")] a: u8 }"#, true),
        (r#"fn f<'a>() { g('"', '\'', "\"", "OSSC_FROM"); }"#, true),
        (r#"#[cfg(test)] mod tests {} fn f() { get("OSSC_FROM"); }"#, true),
        (r#"struct A { #[cfg(test)] a: u8 } fn f() { get("OSSC_FROM"); }"#, true),
        (r#"#[cfg(test)] fn f<A, B>() { get("OSSC_FROM"); }"#, false),
        (r#"fn f() { get(env_vars::OSSC_FROM); } // "OSSC_FROM""#, false),
        (r#"fn f() { bail!("set OSSC_FROM", "OSSC_FROM is empty"); }"#, false),
        (r#"const OBJECT: &str = env!("OSSC_EBPF_OBJECT");"#, false),
    ] {
        let expected = Vec::from_iter(is_stray.then_some("ossc-agent/src/lib.rs:2: env-vars"));
        assert_eq!(in_file("ossc-agent/src/lib.rs", code), expected, "{code}");
    }

    assert_eq!(in_file("xtask/src/lib.rs", r#"fn f() { get("OSSC_FROM"); }"#), [""; 0]);
}

#[test]
fn the_reference_mentions_each_public_variable() {
    let declarations = r#"//! Variables.
pub const OSSC_HTTP: &str = "OSSC_HTTP";
pub mod internal {
    pub const OSSC_TREE: &str = "OSSC_TREE";
}"#;
    let with_page = |path, text| {
        let root = ("ossc-agent/crates/base/src/lib.rs", "//! Base.\npub mod env_vars;");
        places([root, (env_vars::DECLARATIONS, declarations), (path, text)])
    };
    let missing = [format!("{}:2: env-vars", env_vars::DECLARATIONS)];

    assert_eq!(with_page("docs/reference/a.md", "Set `OSSC_HTTP`."), [""; 0]);
    assert_eq!(with_page("docs/reference/a.md", "Set `OSSC_HTTP_HOST`."), missing);
    assert_eq!(with_page("README.md", "Set `OSSC_HTTP`."), missing);
}
