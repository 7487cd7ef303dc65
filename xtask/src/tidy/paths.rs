//! Collects the paths that a Rust file imports, re-exports, mentions and implements.
//!
//! The paths are as the file writes them. `circles` resolves them to files.

use std::collections::{BTreeMap, BTreeSet};

use super::tokens::Token;

/// A path such as `super::plan::Plan`, relative to the file's module.
#[derive(Debug, Clone)]
pub(super) struct Path<'a> {
    pub(super) segments: Vec<&'a str>,
    pub(super) line: usize,
}

/// The paths in one file.
#[derive(Debug, Default)]
pub(super) struct Paths<'a> {
    /// The names that `use` items introduce, whether private or public.
    pub(super) aliases: BTreeMap<&'a str, Path<'a>>,
    /// The functions, constants and statics at the top level. Each may share its name with a module.
    pub(super) values: BTreeSet<&'a str>,
    /// Private imports, and every name or path in the code. A re-export is here only if the code also mentions it.
    pub(super) used: Vec<Path<'a>>,
    /// The types of the `impl` blocks.
    pub(super) implemented: Vec<Path<'a>>,
}

pub(super) fn collect<'a>(tokens: &[Token<'a>]) -> Paths<'a> {
    let mut scanner =
        Scanner { tokens, position: 0, depth: 0, inline_modules: Vec::new(), paths: Paths::default() };
    while scanner.position < tokens.len() {
        scanner.step();
    }
    scanner.paths
}

struct Scanner<'t, 'a> {
    tokens: &'t [Token<'a>],
    position: usize,
    /// Number of open braces.
    depth: usize,
    /// The depth at which each enclosing `mod name { ... }` began.
    inline_modules: Vec<usize>,
    paths: Paths<'a>,
}

impl<'a> Scanner<'_, 'a> {
    /// Consumes a `use` item, a path or a single token.
    fn step(&mut self) {
        let token = self.tokens[self.position];
        let previous = self.text_at(-1);

        match token.text {
            "{" => {
                if self.text_at(-2) == "mod" {
                    self.inline_modules.push(self.depth);
                }
                self.depth += 1;
                self.position += 1;
            }
            "}" => {
                self.depth = self.depth.saturating_sub(1);
                self.inline_modules.pop_if(|depth| *depth == self.depth);
                self.position += 1;
            }
            "use" => {
                self.position += 1;
                // `)` ends a visibility such as `pub(crate)`.
                let is_reexport = matches!(previous, "pub" | ")");
                let imported = self.use_tree(&[]);
                if !is_reexport {
                    self.paths.used.extend(imported);
                }
            }
            // Elsewhere, `impl` starts the type of a parameter or a result.
            "impl" if matches!(previous, "" | "}" | ";" | "]" | "unsafe") => {
                self.position += 1;
                self.impl_header();
            }
            name if self.depth == 0 && matches!(previous, "fn" | "const" | "static") => {
                self.paths.values.insert(name);
                self.position += 1;
            }
            _ if token.is_name() && !matches!(previous, "." | "::" | "fn" | "mod") => {
                let path = self.path(&[]);
                let is_field_or_parameter = path.segments.len() == 1 && self.text_at(0) == ":";
                if !is_field_or_parameter {
                    self.paths.used.push(self.relative_to_file(path));
                }
            }
            _ => self.position += 1,
        }
    }

    /// Consumes a tree such as `a::{b, c as d}`. Records its names, and returns its paths.
    fn use_tree(&mut self, prefix: &[&'a str]) -> Vec<Path<'a>> {
        let mut path = self.path(prefix);

        if self.consume("{") {
            let mut paths = Vec::new();
            while self.text_at(0) != "}" {
                paths.extend(self.use_tree(&path.segments));
                if !self.consume(",") {
                    break;
                }
            }
            self.consume("}");
            return paths;
        }

        if self.consume("*") {
            path.segments.push("*");
        }
        path.segments.pop_if(|last| *last == "self");

        let mut name = path.segments.last().copied().unwrap_or_default();
        if self.consume("as") {
            name = self.text_at(0);
            self.position += 1;
        }

        let path = self.relative_to_file(path);
        self.paths.aliases.insert(name, path.clone());
        vec![path]
    }

    /// Records the type in `impl<T> Trait<T> for Type<T>`, which is the last path outside of angle brackets. Consumes
    /// nothing, because the header's paths also count as used.
    fn impl_header(&mut self) {
        let start = self.position;
        let mut angle_brackets = 0;
        let mut implemented = None;

        while !matches!(self.text_at(0), "{" | "where" | "") {
            if angle_brackets == 0 && self.tokens[self.position].is_name() {
                implemented = Some(self.path(&[]));
                continue;
            }
            match self.text_at(0) {
                "<" => angle_brackets += 1,
                ">" if self.text_at(-1) != "-" => angle_brackets -= 1,
                _ => {}
            }
            self.position += 1;
        }

        self.position = start;
        if let Some(path) = implemented {
            self.paths.implemented.push(self.relative_to_file(path));
        }
    }

    /// Consumes names that are joined by `::`, and appends them to `prefix`.
    fn path(&mut self, prefix: &[&'a str]) -> Path<'a> {
        let line = self.tokens.get(self.position).map_or(0, |token| token.line);
        let mut segments = prefix.to_vec();

        while let Some(token) = self.tokens.get(self.position).filter(|token| token.is_name()) {
            segments.push(token.text);
            self.position += 1;
            if !self.consume("::") {
                break;
            }
        }
        Path { segments, line }
    }

    /// In an inline module, `super` means the enclosing module in the same file.
    fn relative_to_file(&self, mut path: Path<'a>) -> Path<'a> {
        for segment in path.segments.iter_mut().take(self.inline_modules.len()) {
            if *segment == "super" {
                *segment = "self";
            }
        }
        path
    }

    fn consume(&mut self, text: &str) -> bool {
        let is_next = self.text_at(0) == text;
        if is_next {
            self.position += 1;
        }
        is_next
    }

    /// The token at this distance from the current one, or an empty text outside of the file.
    fn text_at(&self, offset: isize) -> &'a str {
        let token = self.position.checked_add_signed(offset).and_then(|index| self.tokens.get(index));
        token.map_or("", |token| token.text)
    }
}
