//! Lint rule: each `OSSC_*` environment variable is declared once, and public ones are documented.
//!
//! Tests may spell a name out, so that they notice when it changes. So may the prose of messages and help.

use super::Finding;
use super::modules::Module;
use super::tree::Tree;

/// The file that declares the variables.
pub(super) const DECLARATIONS: &str = "ossc-agent/crates/base/src/env_vars.rs";
const REFERENCE: &str = "docs/reference/";
const PREFIX: &str = "OSSC_";

pub(super) fn check(tree: &Tree, modules: &[Module<'_>]) -> Vec<Finding> {
    let mut findings = undocumented(tree);
    for module in modules.iter().filter(|module| module.path != DECLARATIONS) {
        findings.extend(stray_literals(module));
    }
    findings
}

/// Finds the public variables that no page of the reference mentions.
fn undocumented(tree: &Tree) -> Vec<Finding> {
    let pages = tree.ending_in(".md").filter(|(path, _)| path.starts_with(REFERENCE));
    let words = pages.flat_map(|(_, text)| text.split(|c| !is_name_char(c)));
    let documented: Vec<&str> = words.filter(|word| word.starts_with(PREFIX)).collect();

    let mut findings = Vec::new();
    for (index, line) in tree.text(DECLARATIONS).unwrap_or_default().lines().enumerate() {
        // The internal variables are indented, because they are in a module.
        if let Some(declaration) = line.strip_prefix("pub const ")
            && let Some((name, _)) = declaration.split_once(':')
            && !documented.contains(&name)
        {
            let advice = format!("describe `{name}` in {REFERENCE}, or move it to the module `internal`");
            findings.push(Finding {
                path: DECLARATIONS.to_owned(),
                line: index + 1,
                rule: "env-vars",
                advice,
            });
        }
    }
    findings
}

/// Finds the string literals that are a variable's name, or start an assignment or a format string with one.
fn stray_literals(module: &Module<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (index, token) in module.tokens.iter().enumerate() {
        let Some(text) = token.string().filter(|text| text.starts_with(PREFIX)) else { continue };
        let (name, rest) = text.split_at(text.find(|c| !is_name_char(c)).unwrap_or(text.len()));

        let is_prose = !rest.is_empty() && !rest.starts_with(['=', '{']);
        // `env!` reads a variable of the build, and accepts only a literal.
        let is_build_variable =
            matches!(&module.tokens[..index], [.., name, bang, _] if name.text == "env" && bang.text == "!");
        if !is_prose && !is_build_variable {
            let advice = format!("replace the literal `{name}` with its constant in {DECLARATIONS}");
            findings.push(Finding { path: module.path.clone(), line: token.line, rule: "env-vars", advice });
        }
    }
    findings
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_'
}
