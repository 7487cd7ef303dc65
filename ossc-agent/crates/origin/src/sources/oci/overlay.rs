//! Combines a model's layers into one file tree, as a container runtime does.
//!
//! Each layer adds, replaces or removes files of the layers below it. A *whiteout* is an entry that removes a file. The
//! caller applies the layers in order, and then asks for the resulting files. This module does no I/O.
//!
//! ossc describes each file to download as an `Object`, and cannot represent links. So a hard or symbolic link becomes
//! a copy of its target's `Object` under the link's name.
//!
//! Source: the OCI Image Specification 1.1, layer.md, "Applying Changesets" and "Whiteouts".

use std::collections::BTreeMap;

use ossc_base::Object;

/// Maximum length of a chain of symbolic links (`MAXSYMLINKS` of Linux).
const MAX_LINKS: usize = 40;

/// One change that a layer makes. See [`crate::LayerEntry`].
#[derive(Debug, Clone)]
pub(super) enum Change {
    File(Object),
    HardLink {
        name: String,
        target: String,
    },
    Symlink {
        name: String,
        target: String,
    },
    /// Removes this file or folder from the lower layers.
    Whiteout(String),
    /// Removes everything that the lower layers put into this folder.
    Opaque(String),
}

/// An entry of the file tree. A symbolic link holds the name of its target.
#[derive(Debug, Clone)]
enum Node {
    File(Object),
    Symlink(String),
}

/// The file tree that results from the layers applied so far.
#[derive(Debug, Default)]
pub(super) struct Overlay {
    nodes: BTreeMap<String, Node>,
    /// The name of the first entry that replaced an earlier entry. `None` if nothing was replaced.
    ///
    /// The caller needs this because only a container image may replace files. In other artifacts, that is an error.
    pub(super) replaced: Option<String>,
}

impl Overlay {
    /// Applies the next layer.
    pub(super) fn apply(&mut self, changes: Vec<Change>) -> Result<(), String> {
        // Apply the whiteouts first. A whiteout removes only files of lower layers, so it must not affect a file of its
        // own layer, even if that file comes earlier in the layer.
        for change in &changes {
            if let Change::Whiteout(name) = change {
                self.nodes.remove(name);
            }
            if let Change::Whiteout(name) | Change::Opaque(name) = change {
                self.remove_below(name);
            }
        }

        for change in changes {
            match change {
                Change::File(object) => self.insert(object.key.clone(), Node::File(object)),
                Change::Symlink { name, target } => self.insert(name, Node::Symlink(target)),
                Change::HardLink { name, target } => {
                    let node = self.nodes.get(&target).cloned().ok_or_else(|| dangling(&name, &target))?;
                    self.insert(name, node);
                }
                Change::Whiteout(_) | Change::Opaque(_) => {}
            }
        }
        Ok(())
    }

    /// Removes the contents of a folder, and returns whether there were any.
    fn remove_below(&mut self, folder: &str) -> bool {
        if folder.is_empty() {
            // The empty name is the root folder, which contains everything.
            return !std::mem::take(&mut self.nodes).is_empty();
        }
        // In ASCII, `0` is the character after `/`, so this range contains exactly the names that begin with `FOLDER/`.
        // `extract_if` is lazy, and removes the entries only as `count` consumes them.
        self.nodes.extract_if(format!("{folder}/")..format!("{folder}0"), |_, _| true).count() > 0
    }

    /// Adds a node, and removes whatever is in its way: a file or folder of the same name, and any file that has the
    /// name of one of the node's parent folders. For example, adding `a/b` removes a file named `a`.
    fn insert(&mut self, name: String, node: Node) {
        let mut has_replaced = self.remove_below(&name);
        for (end, _) in name.match_indices('/') {
            let removed_parent = name.get(..end).and_then(|parent| self.nodes.remove(parent));
            has_replaced |= removed_parent.is_some();
        }
        let previous = self.nodes.insert(name.clone(), node);
        has_replaced |= previous.is_some();
        if has_replaced {
            self.replaced.get_or_insert(name);
        }
    }

    /// Returns the files in the order of their keys. Resolves symbolic links, and fails if a link leads to no file.
    pub(super) fn files(&self) -> Result<Vec<Object>, String> {
        let resolve = |name: &String| {
            let mut target = name;
            for _ in 0..=MAX_LINKS {
                match self.nodes.get(target) {
                    Some(Node::File(file)) => {
                        return Ok(Object { key: name.clone(), name: name.clone(), ..file.clone() });
                    }
                    Some(Node::Symlink(next)) => target = next,
                    None => break,
                }
            }
            Err(dangling(name, target))
        };
        self.nodes.keys().map(resolve).collect()
    }
}

fn dangling(name: &str, target: &str) -> String {
    format!("{name} is a link to {target}, which is not a file of the model; hint: pack the files themselves")
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::sources::hub::repository::file;

    /// `a=1` is a file of that size, `a>b` a symbolic link, `a<b` a hard link, `-a` a whiteout, `*a` an opaque folder, and `|` ends a layer.
    fn merged(layers: &str) -> String {
        let change = |word: &str| match (word.split_at(1), word.split_once(['=', '>', '<'])) {
            (("-", name), _) => Change::Whiteout(name.into()),
            (("*", name), _) => Change::Opaque(name.into()),
            (_, Some((name, target))) if word.contains('>') => {
                Change::Symlink { name: name.into(), target: target.into() }
            }
            (_, Some((name, target))) if word.contains('<') => {
                Change::HardLink { name: name.into(), target: target.into() }
            }
            (_, parts) => {
                let (name, size) = parts.unwrap();
                Change::File(
                    file(name.into(), size.parse().unwrap(), Some("id"), None, SystemTime::UNIX_EPOCH)
                        .unwrap(),
                )
            }
        };
        let mut overlay = Overlay::default();
        let applied = layers
            .split('|')
            .try_for_each(|layer| overlay.apply(layer.split_whitespace().map(change).collect()));
        let describe = |files: Vec<Object>| {
            Vec::from_iter(files.iter().map(|it| format!("{}={}", it.key, it.size))).join(" ")
        };
        applied.and_then(|()| overlay.files()).map_or_else(|reason| reason, describe)
    }

    #[test]
    fn later_layers_and_whiteouts_win() {
        for (layers, files) in [
            ("a=1 b=1 | a=2", "a=2 b=1"),
            ("a=1 a/x=2 | b/x=1 b.c=1 b0=1 | b=3", "a/x=2 b=3 b.c=1 b0=1"),
            ("a=1 d/x=1 d/e/y=1 dd=1 | -a -d", "dd=1"),
            ("a=1 | a=2 -a", "a=2"),
            ("a=1 d/x=1 | d/y=2 *d", "a=1 d/y=2"),
            ("a=1 | b=2 *", "b=2"),
            ("a=1 hard<a soft>a far>soft | a=2", "a=2 far=2 hard=1 soft=2"),
        ] {
            assert_eq!(merged(layers), files, "{layers}");
        }
        for layers in ["a>b", "a>b b>a", "a<b", "d/x=1 a>d", "a=1 b>a | -a"] {
            assert!(merged(layers).contains("is not a file of the model"), "{layers}");
        }
    }
}
