//! Lint rule: links to files and headings of this repository must work. So must the paths of pages that code,
//! messages and manifests name. Web links are not checked, because such a check would fail whenever another server or
//! the network fails.

use super::Finding;
use super::tree::Tree;

pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut report = |path: &str, index: usize, target: &str| {
        let advice = format!("the repository has no `{target}`; correct or remove the link");
        findings.push(Finding { path: path.to_owned(), line: index + 1, rule: "link", advice });
    };
    for (path, text) in tree.ending_in(".md") {
        for (index, line) in prose(text) {
            for target in targets(&without_code(line)).iter().filter(|target| is_broken(tree, path, target)) {
                report(path, index, target);
            }
        }
    }
    // The tests of this rule name pages that do not exist.
    for (path, text) in tree.ending_in("").filter(|(path, _)| *path != "xtask/src/tidy/tests.rs") {
        for (index, line) in text.lines().enumerate() {
            for page in named_pages(line).filter(|page| !tree.has(page)) {
                report(path, index, page);
            }
        }
    }
    findings
}

/// The lines outside of code blocks, with their indexes.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut fenced = false;
    text.lines().enumerate().filter(move |(_, line)| {
        fenced ^= line.trim_start().starts_with("```");
        !fenced
    })
}

fn is_broken(tree: &Tree, from: &str, target: &str) -> bool {
    let file = if target.starts_with('#') { Some(from.to_owned()) } else { local_file(from, target) };
    let Some(file) = file else { return false };
    match (target.split_once('#'), tree.text(&file)) {
        (Some((_, wanted)), Some(text)) => {
            !prose(text).any(|(_, line)| anchor(line).as_deref() == Some(wanted))
        }
        _ => !tree.has(&file),
    }
}

/// The anchor that GitHub gives a heading. `None` for other lines.
fn anchor(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' ')?.to_lowercase();
    Some(title.replace(' ', "-").chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect())
}

/// Paths of pages from the root. Those with a placeholder, such as `cluster-N.md`, are left out.
fn named_pages(line: &str) -> impl Iterator<Item = &str> {
    let words = line.split(|c: char| !(c.is_ascii_alphanumeric() || matches!(c, '/' | '.' | '-')));
    words.map(|word| word.trim_end_matches('.')).filter(|word| {
        word.starts_with("docs/") && word.strip_suffix(".md").is_some_and(|name| !name.ends_with("-N"))
    })
}

/// Removes `code spans` from a line.
fn without_code(line: &str) -> String {
    line.split('`').step_by(2).collect()
}

/// Targets of links `[text](target)` and of definitions `[name]: target`.
fn targets(line: &str) -> Vec<String> {
    let inline = line.split("](").skip(1).filter_map(|rest| rest.split_once(')'));
    let mut targets: Vec<&str> = inline.map(|(target, _)| target).collect();
    if line.starts_with('[')
        && let Some((_, target)) = line.split_once("]: ")
    {
        targets.push(target);
    }
    // A target may be followed by a title: (file "title").
    targets.iter().filter_map(|target| target.split_whitespace().next()).map(str::to_owned).collect()
}

/// Path of the target of a link in the file `from`, relative to the root. `None` for web links and anchors.
fn local_file(from: &str, target: &str) -> Option<String> {
    let file = target.split('#').next().unwrap_or_default();
    if file.is_empty() || file.contains("://") || file.starts_with("mailto:") {
        return None;
    }
    let mut parts: Vec<&str> = match file.strip_prefix('/') {
        Some(_) => Vec::new(),
        None => from.split('/').rev().skip(1).collect::<Vec<_>>().into_iter().rev().collect(),
    };
    for part in file.split('/') {
        match part {
            "" | "." => {}
            // The target is outside of the repository. `..` stays in the path, so that no file is found.
            ".." if parts.pop().is_none() => parts.push(".."),
            ".." => {}
            part => parts.push(part),
        }
    }
    Some(parts.join("/"))
}
