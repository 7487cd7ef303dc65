//! Custom lint rules for the project's source tree. They check file headers, where `unsafe` is allowed, circles of
//! imports, the names of environment variables, comments on dependencies, links in the documentation,
//! and the lists of supported kernels, of tests and of log events. `cargo xtask lint` runs them.
//!
//! Every check reads a [`Tree`] in memory and returns [`Finding`]s, so that each rule can be tested on trees of a few
//! lines. All checks run, and their findings are printed in one list.

mod circles;
mod env_vars;
mod files;
mod kernels;
mod links;
mod log_events;
mod manifest;
mod modules;
mod paths;
mod test_lists;
mod tokens;
mod tree;

use std::path::Path;
use std::{fmt, fs};

use anyhow::{Context, Result, bail};

use tree::Tree;

/// A violation of a rule. Printed as `path:line: rule: advice`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Finding {
    /// Path relative to the root of the workspace.
    path: String,
    /// Line number, starting with 1.
    line: usize,
    /// Short name of the rule.
    rule: &'static str,
    /// Description of the problem and of its solution.
    advice: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}: {}", self.path, self.line, self.rule, self.advice)
    }
}

/// Checks the source tree in `root`. Prints all findings, and fails if there are any.
pub(crate) fn tidy(root: &Path) -> Result<()> {
    eprintln!("$ tidy");
    let findings = check(&Tree::read(root)?);
    for finding in &findings {
        eprintln!("{finding}");
    }
    if !findings.is_empty() {
        bail!("tidy: {} finding(s)", findings.len());
    }
    Ok(())
}

/// `cargo xtask log-events`: writes the list of the log events in the source tree in `root`.
pub(crate) fn write_log_events(root: &Path) -> Result<()> {
    let path = root.join(log_events::LIST);
    fs::write(&path, log_events::list(&Tree::read(root)?))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Runs all checks. Returns the findings sorted by path and line.
fn check(tree: &Tree) -> Vec<Finding> {
    let modules = modules::of_product(tree);

    let mut findings = Vec::new();
    findings.extend(files::check(tree));
    findings.extend(circles::check(&modules));
    findings.extend(env_vars::check(tree, &modules));
    findings.extend(manifest::check(tree));
    findings.extend(links::check(tree));
    findings.extend(kernels::check(tree));
    findings.extend(test_lists::check(tree));
    findings.extend(log_events::check(tree));
    findings.sort();
    findings
}

#[cfg(test)]
mod tests;
