//! Lint rule: no circle of imports among the files of a product crate.
//!
//! A file imports another if its code names an item that the other defines. Re-exports are followed to the definition,
//! so a facade that only re-exports is in no circle. Test code does not count.
//!
//! There is one exception: a facade may import the files below it that continue its `impl` blocks, although they import
//! its types.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Finding;
use super::modules::Module;
use super::paths::{self, Path, Paths};

/// How many re-exports are followed. The limit ends the search for an alias that has its own name in its path, as in
/// `use shlex::shlex`.
const MAX_REEXPORTS: usize = 8;

/// For each module, the modules that it imports, each with the first path that leads there.
type Imports<'a> = Vec<BTreeMap<usize, Path<'a>>>;

pub(super) fn check(modules: &[Module<'_>]) -> Vec<Finding> {
    let paths = modules.iter().map(|module| paths::collect(&module.tokens)).collect();
    let resolver = Resolver { modules, paths };
    let imports: Imports<'_> = (0..modules.len()).map(|module| resolver.imports(module)).collect();

    let mut findings = Vec::new();
    let mut reported = BTreeSet::new();
    for start in 0..modules.len() {
        if let Some(circle) = shortest_circle(&imports, start)
            && reported.insert(BTreeSet::from_iter(circle.clone()))
        {
            findings.push(describe(modules, &imports, &circle));
        }
    }
    findings
}

/// Finds the file that defines the item behind a path.
struct Resolver<'m, 'a> {
    modules: &'m [Module<'a>],
    /// The paths of each module.
    paths: Vec<Paths<'a>>,
}

impl<'a> Resolver<'_, 'a> {
    fn imports(&self, module: usize) -> BTreeMap<usize, Path<'a>> {
        let mut imports = BTreeMap::new();
        for path in &self.paths[module].used {
            if let Some(target) = self.definition(module, &path.segments, MAX_REEXPORTS)
                && target != module
                && !self.continues_impl_blocks(target, module)
            {
                imports.entry(target).or_insert_with(|| path.clone());
            }
        }
        imports
    }

    /// Whether `module` is below `facade`, and has an `impl` block for one of the facade's types.
    fn continues_impl_blocks(&self, module: usize, facade: usize) -> bool {
        let parent = |module: &usize| self.modules[*module].parent;
        let is_below = std::iter::successors(parent(&module), parent).any(|ancestor| ancestor == facade);

        let is_defined_in_facade =
            |path: &Path<'_>| self.definition(module, &path.segments, MAX_REEXPORTS) == Some(facade);
        is_below && self.paths[module].implemented.iter().any(is_defined_in_facade)
    }

    /// The module that defines the item which `module` calls `segments`. A name that is neither a submodule nor an
    /// alias, such as `std`, counts as defined where it is written. `None` if the path names a module.
    fn definition(&self, module: usize, segments: &[&'a str], reexports_left: usize) -> Option<usize> {
        let (first, rest) = segments.split_first()?;
        if rest.is_empty() && self.paths[module].values.contains(first) {
            return Some(module);
        }

        let next_module = match *first {
            "crate" => Some(self.root(module)),
            "self" => Some(module),
            "super" => self.modules[module].parent,
            name => self.modules[module].children.get(name).copied(),
        };
        let alias = self.paths[module].aliases.get(first).filter(|_| *first != "*");

        match (next_module, alias) {
            // A function may have the name of its module, as in `pub use verify::verify`.
            (Some(next), _) if alias.is_none() || !rest.is_empty() => {
                self.definition(next, rest, reexports_left)
            }
            (_, Some(alias)) => {
                let target = [alias.segments.as_slice(), rest].concat();
                let definition = self.definition(module, &target, reexports_left.checked_sub(1)?);
                // The alias of an item in this module leads to another crate.
                definition.filter(|definition| *definition != module)
            }
            _ => Some(module),
        }
    }

    fn root(&self, module: usize) -> usize {
        self.modules[module].parent.map_or(module, |parent| self.root(parent))
    }
}

/// The modules on a shortest path from `start` back to itself, beginning with `start`.
fn shortest_circle(imports: &Imports<'_>, start: usize) -> Option<Vec<usize>> {
    let mut visited = BTreeSet::new();
    let mut routes = VecDeque::from([(start, vec![start])]);

    while let Some((last, route)) = routes.pop_front() {
        for &next in imports[last].keys() {
            if next == start {
                return Some(route);
            }
            if visited.insert(next) {
                routes.push_back((next, [route.as_slice(), &[next]].concat()));
            }
        }
    }
    None
}

/// A finding at the circle's first import.
fn describe(modules: &[Module<'_>], imports: &Imports<'_>, circle: &[usize]) -> Finding {
    let import = |step: usize| &imports[circle[step]][&circle[(step + 1) % circle.len()]];

    let mut steps = Vec::new();
    for (step, module) in circle.iter().enumerate() {
        let path = &modules[*module].path;
        let file = path.split_once("/src/").map_or(path.as_str(), |(_, file)| file);
        steps.push(format!("{file} uses `{}`", import(step).segments.join("::")));
    }

    Finding {
        path: modules[circle[0]].path.clone(),
        line: import(0).line,
        rule: "circle",
        advice: format!(
            "{}; move what these files share into a file that imports none of them",
            steps.join(", ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::modules;
    use crate::tidy::tree::Tree;

    /// The findings in a crate with the files a.rs, a/part.rs and b.rs. Its root re-exports `a::A` and `b::B`.
    fn findings(a: &str, part: &str, b: &str) -> Vec<Finding> {
        let a = format!("mod part; pub struct A;\n{a}");
        let tree = Tree::from([
            ("ossc-agent/src/lib.rs", "mod a; mod b; pub use a::A; pub use self::b::{B, b};"),
            ("ossc-agent/src/a.rs", &a),
            ("ossc-agent/src/a/part.rs", &format!("pub struct Part;\n{part}")),
            ("ossc-agent/src/b.rs", &format!("pub struct B;\n{b}")),
        ]);
        check(&modules::of_product(&tree))
    }

    fn has_circle(a: &str, part: &str, b: &str) -> bool {
        !findings(a, part, b).is_empty()
    }

    #[test]
    fn a_circle_is_reported_once_with_its_imports() {
        let found = findings("use part::Part;", "use crate::B;", "use super::a::A;");

        let [finding] = &found[..] else { panic!("{found:?}") };
        let steps = "a.rs uses `part::Part`, a/part.rs uses `crate::B`, b.rs uses `super::a::A`;";
        assert!(
            finding.to_string().starts_with(&format!("ossc-agent/src/a.rs:2: circle: {steps}")),
            "{finding}"
        );
    }

    #[test]
    fn every_form_of_a_path_is_an_import() {
        for a in [
            "use crate::b::B;",
            "use super::B;",
            "use crate::{a, b::{self, B as Other}};",
            "use crate::b::*;",
            "use crate::b as other; fn f() { other::B::new(); }",
            "use crate::b::{self}; fn f(value: b::B) {}",
            "fn f() { crate::b(); }",
            "fn f() -> impl Into<super::B> {}",
            "pub use crate::B; fn f(value: B) {}",
            "mod inline { use super::super::B; }",
            "mod inline {} use super::B;",
        ] {
            assert!(has_circle(a, "", "use crate::A; pub fn b() {}"), "{a}");
            assert!(!has_circle(a, "", "pub fn b() {}"), "{a}");
        }
    }

    #[test]
    fn a_function_is_told_from_a_module_with_its_name() {
        assert!(has_circle("fn f() { crate::b::a(); }", "", "use crate::a::{self, A}; pub fn a() {}"));
    }

    #[test]
    fn comments_strings_tests_and_reexports_import_nothing() {
        for a in [
            "/// See [`crate::B`].\nfn f() { /* crate::B */ }",
            "const TEXT: &str = \"crate::B\";",
            "#[cfg(test)]\nmod tests { use crate::B; }",
            "#[cfg(test)]\nuse crate::B;",
            "pub(crate) use crate::B;",
            "mod inline { use super::B; }",
            "use shlex::shlex; use other::b::B;",
        ] {
            assert!(!has_circle(a, "", "use crate::A;"), "{a}");
        }
    }

    #[test]
    fn only_a_file_that_continues_the_impl_blocks_may_import_its_facade() {
        let facade = "use self::part::Part;";

        assert!(!has_circle(facade, "use super::A; impl A {}", ""));
        assert!(!has_circle(facade, "impl<F: Fn() -> u8> From<F> for super::A<F> where F: Send {}", ""));

        assert!(has_circle(facade, "use super::A; impl Part {}", ""));
        assert!(has_circle(facade, "use super::A; impl From<A> for Part {}", ""));
        assert!(has_circle(facade, "fn f() -> impl super::A {}", ""));
        // b.rs is not below a.rs.
        assert!(has_circle("use crate::B;", "", "impl crate::A {}"));
    }
}
