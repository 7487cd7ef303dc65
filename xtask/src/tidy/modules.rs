//! Finds the source files of the product's crates by following their `mod` items.
//!
//! Files that only tests compile are left out. So are files that a `#[path]` attribute takes from another crate.

use std::collections::BTreeMap;

use super::tokens::{self, Token};
use super::tree::Tree;

/// All crates of the product are in folders with this prefix.
const PRODUCT: &str = "ossc-";

/// A source file of the product.
#[derive(Debug)]
pub(super) struct Module<'a> {
    /// Path relative to the root of the workspace.
    pub(super) path: String,
    /// The code without comments and tests.
    pub(super) tokens: Vec<Token<'a>>,
    /// Index of the module that declares this one. A crate's root has none.
    pub(super) parent: Option<usize>,
    /// Indices of the modules that this one declares, by name.
    pub(super) children: BTreeMap<&'a str, usize>,
}

/// The modules of all crates of the product.
pub(super) fn of_product(tree: &Tree) -> Vec<Module<'_>> {
    let mut modules = Vec::new();
    for (path, _) in tree.ending_in(".rs") {
        let is_in_product = path.starts_with(PRODUCT) && path.contains("/src/");
        let root_folder = path.strip_suffix("/lib.rs").or_else(|| path.strip_suffix("/main.rs"));
        if is_in_product && let Some(folder) = root_folder {
            add(tree, path.to_owned(), folder, None, &mut modules);
        }
    }
    modules
}

/// Adds a file and its submodules, which are in `folder`. Returns its index, or `None` if the file does not exist.
fn add<'a>(
    tree: &'a Tree,
    path: String,
    folder: &str,
    parent: Option<usize>,
    modules: &mut Vec<Module<'a>>,
) -> Option<usize> {
    let tokens = tokens::without_tests(tree.text(&path)?);
    let is_declaration = |item: &&[Token<'_>]| item[0].text == "mod" && item[2].text == ";";
    let names: Vec<&str> = tokens.windows(3).filter(is_declaration).map(|item| item[1].text).collect();

    let index = modules.len();
    modules.push(Module { path, tokens, parent, children: BTreeMap::new() });

    for name in names {
        let subfolder = format!("{folder}/{name}");
        if let Some(child) = add(tree, format!("{subfolder}.rs"), &subfolder, Some(index), modules) {
            modules[index].children.insert(name, child);
        }
    }
    Some(index)
}
