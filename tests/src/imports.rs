//! Import direction inside a crate: layers that import only from earlier ones, and folders without an import cycle.
//!
//! An import is any path in code that starts with `crate`, `super` or `self`, in a `use` or not. Comments and literals do not count, so
//! documentation may link anywhere. A name that a parent module imports or re-exports counts as an import of its origin.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use crate::source::code_of;

/// The segments of a path below the crate root.
type Segments = Vec<String>;

/// One path in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Import {
    /// The file, relative to the crate's `src`.
    pub file: String,
    /// The module of the file.
    module: Segments,
    /// The imported item or module.
    target: Segments,
    /// The name that a `use` at the top level of the file binds.
    name: Option<String>,
    /// Whether it is inside a module named `tests`.
    is_test: bool,
}

impl fmt::Display for Import {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} imports {}", self.file, self.target.join("::"))
    }
}

/// All imports of a crate.
#[derive(Debug)]
pub struct Imports(Vec<Import>);

impl Imports {
    /// Reads the Rust files below `src`.
    ///
    /// # Panics
    /// When a file or directory cannot be read.
    pub fn read(src: &Path) -> Self {
        let mut files = Vec::new();
        let mut directories = vec![src.to_owned()];
        while let Some(directory) = directories.pop() {
            for entry in std::fs::read_dir(&directory).expect("the source directory can be listed") {
                let path = entry.expect("the source directory can be listed").path();
                if path.is_dir() {
                    directories.push(path);
                } else if path.extension().is_some_and(|extension| extension == "rs") {
                    let file = path.strip_prefix(src).expect("invariant: it was found below `src`");
                    let text = std::fs::read_to_string(&path).expect("a source file is UTF-8");
                    files.push((file.display().to_string(), text));
                }
            }
        }
        files.sort();
        Self::parse(files.iter().map(|(file, text)| (file.as_str(), text.as_str())))
    }

    /// Parses files given as (path relative to `src`, text).
    pub fn parse<'f>(files: impl IntoIterator<Item = (&'f str, &'f str)>) -> Self {
        Self(
            files
                .into_iter()
                .flat_map(|(file, text)| imports_of(file, text))
                .collect(),
        )
    }

    /// Drops the imports of unit tests, which may drive a module through those built on it.
    #[must_use]
    pub fn without_tests(mut self) -> Self {
        self.0.retain(|import| !import.is_test);
        self
    }

    /// The imports that go from one of `layers` to a later one, or that involve a top-level module which is not a layer.
    pub fn against_order(&self, layers: &[&str]) -> Vec<String> {
        let rank = |name: &String| layers.iter().position(|layer| layer == name);
        let mut violations = Vec::new();
        for import in &self.0 {
            if let Some((from, to)) = self.edge(import, &[]) {
                match (rank(&from), rank(&to)) {
                    (Some(from), Some(to)) if to < from => {}
                    (Some(_), Some(_)) => violations.push(import.to_string()),
                    _ => violations.push(format!("{import}, outside the layers")),
                }
            }
        }
        violations
    }

    /// Every module that has child modules, as a path such as `raft::journal`. The crate root is the empty path.
    pub fn parents(&self) -> BTreeSet<String> {
        let parents = self.0.iter().filter_map(|import| import.module.split_last());
        parents.map(|(_, parent)| parent.join("::")).collect()
    }

    /// The imports between the child modules of `parent`, by importer. A child includes its own submodules.
    pub fn graph(&self, parent: &str) -> BTreeMap<String, BTreeSet<String>> {
        let parent: Segments = parent.split_terminator("::").map(str::to_owned).collect();
        let mut graph: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (from, to) in self.0.iter().filter_map(|import| self.edge(import, &parent)) {
            graph.entry(from).or_default().insert(to);
        }
        graph
    }

    /// An import cycle among the child modules of `parent`, with its first module repeated at the end.
    pub fn cycle(&self, parent: &str) -> Option<Vec<String>> {
        let mut graph = self.graph(parent);
        // Remove modules that import no remaining one. Any walk through what is left runs into a cycle.
        while let Some(leaf) = graph
            .keys()
            .find(|from| !graph[*from].iter().any(|to| graph.contains_key(to)))
            .cloned()
        {
            graph.remove(&leaf);
        }
        let mut walk = vec![graph.keys().next()?.clone()];
        loop {
            let next = graph[walk.last()?].iter().find(|to| graph.contains_key(*to))?;
            let start = walk.iter().position(|module| module == next);
            walk.push(next.clone());
            if let Some(start) = start {
                return Some(walk.split_off(start));
            }
        }
    }

    /// The two different children of `parent` that `import` connects, if any.
    fn edge(&self, import: &Import, parent: &[String]) -> Option<(String, String)> {
        let from = import.module.strip_prefix(parent)?.first()?;
        let mut target = import.target.clone();
        for depth in 0..=parent.len() {
            let binds = |other: &&Import| {
                other.module == parent[..depth] && other.name.is_some() && other.name.as_ref() == target.get(depth)
            };
            if target.starts_with(&parent[..depth])
                && let Some(binding) = self.0.iter().find(binds)
            {
                target = [&binding.target[..], &target[depth + 1..]].concat();
            }
        }
        let to = target.strip_prefix(parent)?.first()?;
        let is_module = self
            .0
            .iter()
            .any(|other| other.module.strip_prefix(parent).and_then(<[_]>::first) == Some(to));
        (is_module && from != to).then(|| (from.clone(), to.clone()))
    }
}

/// The imports of one file. The first is the file's own module, so that a file without imports is known too.
fn imports_of(file: &str, text: &str) -> Vec<Import> {
    let stem = file.trim_end_matches(".rs").split('/');
    let module: Segments = stem
        .filter(|part| !matches!(*part, "lib" | "mod"))
        .map(str::to_owned)
        .collect();
    let import = |target, name, is_inline_test| Import {
        file: file.to_owned(),
        module: module.clone(),
        target,
        name,
        is_test: is_inline_test || module.iter().any(|part| part == "tests"),
    };
    let code = code_of(text);
    let tokens = tokens_of(&code);
    let mut imports = vec![import(module.clone(), None, false)];
    // One element per open brace: the name if it opens an inline module.
    let mut braces: Vec<Option<&str>> = Vec::new();
    let mut at = 0;
    while let Some(&token) = tokens.get(at) {
        let is_use = at > 0 && tokens[at - 1] == "use";
        // A `use` may also start with the name of a child module.
        if is_use || matches!(token, "crate" | "super" | "self") && tokens.get(at + 1) == Some(&"::") {
            let inline = braces.iter().flatten().map(|name| (*name).to_owned());
            let start = at;
            let mut paths = Vec::new();
            read_tree(
                &tokens,
                &mut at,
                module.iter().cloned().chain(inline).collect(),
                &mut paths,
            );
            let is_binding = is_use && braces.is_empty();
            imports.extend(
                paths
                    .into_iter()
                    .map(|(target, name)| import(target, name.filter(|_| is_binding), braces.contains(&Some("tests")))),
            );
            if at > start {
                continue;
            }
        }
        match token {
            "{" => braces.push((at >= 2 && tokens[at - 2] == "mod").then(|| tokens[at - 1])),
            "}" => drop(braces.pop()),
            _ => {}
        }
        at += 1;
    }
    imports
}

/// Reads the use tree at `tokens[*at]` relative to `path`, and appends each leaf with the name that it binds.
fn read_tree(tokens: &[&str], at: &mut usize, mut path: Segments, leaves: &mut Vec<(Segments, Option<String>)>) {
    while let Some(&token) = tokens.get(*at) {
        match token {
            "{" => {
                while matches!(tokens.get(*at), Some(&("{" | ","))) {
                    *at += 1;
                    if tokens.get(*at) != Some(&"}") {
                        read_tree(tokens, at, path.clone(), leaves);
                    }
                }
                *at += 1;
                return;
            }
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            "self" | "*" => {}
            name if name.starts_with(is_word) => path.push(name.to_owned()),
            _ => break,
        }
        *at += 1;
        if tokens.get(*at) != Some(&"::") {
            break;
        }
        *at += 1;
    }
    let mut name = path.last().cloned();
    if tokens.get(*at) == Some(&"as") {
        name = tokens.get(*at + 1).map(|name| (*name).to_owned());
        *at += 2;
    }
    leaves.push((path, name));
}

/// Splits code into words, `::` and single characters.
fn tokens_of(code: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = code.trim_start();
    while let Some(first) = rest.chars().next() {
        let len = match first {
            ':' if rest.starts_with("::") => 2,
            _ if is_word(first) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
            _ => first.len_utf8(),
        };
        tokens.push(&rest[..len]);
        rest = rest[len..].trim_start();
    }
    tokens
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// The first column of the table in a crate's documentation, for rows that start with a name in backticks.
pub fn layers(lib: &str) -> Vec<&str> {
    let rows = lib.lines().filter_map(|line| line.strip_prefix("//! | `"));
    rows.filter_map(|row| row.split('`').next()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_planted_import_from_a_later_layer_is_found() {
        let lib = "//! | `low` | a |\n//! | `high` | b |\npub use high::{Top as Roof, deep};";
        let violations = |file, text| {
            let files = [
                ("lib.rs", lib),
                ("low/b.rs", ""),
                ("high.rs", "use crate::low::Floor;"),
                (file, text),
            ];
            Imports::parse(files).against_order(&layers(lib))
        };
        for (file, text, target) in [
            ("low.rs", "use crate::high::Top;", "high::Top"),
            ("low.rs", "use crate::{low::A, high::{self as h},};", "high"),
            ("low.rs", "fn f() { super::high::run::<u8>(); }", "high::run"),
            ("low/a.rs", "use super::super::high::*;", "high"),
            ("low/mod.rs", "mod inner { use super::super::high::Top; }", "high::Top"),
            ("low.rs", "use crate::Roof;", "Roof"),
            ("low.rs", "type T = crate::deep::Item;", "deep::Item"),
        ] {
            assert_eq!(violations(file, text), [format!("{file} imports {target}")], "{text}");
        }
        let harmless =
            "/// [`crate::high`]\npub(crate) const S: &str = \"crate::high\"; mod inner { use super::high; }";
        assert_eq!(violations("low.rs", harmless), [""; 0]);
        assert_eq!(
            violations("extra.rs", "use crate::low::Floor;"),
            ["extra.rs imports low::Floor, outside the layers"]
        );
    }

    #[test]
    fn a_planted_cycle_is_found() {
        let cycle = |last| {
            let files = [
                ("dir.rs", "pub use self::b::B;"),
                ("dir/a.rs", "use super::b::B;"),
                ("dir/b.rs", "use crate::dir::c::C;"),
                ("dir/c.rs", "mod sub;"),
                ("dir/c/sub.rs", last),
            ];
            Imports::parse(files).cycle("dir").map(|cycle| cycle.join(" "))
        };
        assert_eq!(cycle("use super::C;"), None);
        assert_eq!(cycle("use super::super::a::A;").as_deref(), Some("a b c a"));
        assert_eq!(cycle("use crate::dir::B;").as_deref(), Some("b c b"));
    }

    #[test]
    fn unit_tests_can_be_left_out() {
        let cycle = |file, text| {
            let files = [("a.rs", "use crate::b::B;"), ("b/c.rs", ""), (file, text)];
            Imports::parse(files).without_tests().cycle("")
        };
        assert_eq!(cycle("b.rs", "mod tests { use crate::a::A; }"), None);
        assert_eq!(cycle("b/tests.rs", "use crate::a::A;"), None);
        assert!(cycle("b.rs", "mod tests {} use crate::a::A;").is_some());
    }

    #[test]
    fn a_cycle_is_found_at_the_root_and_at_any_depth() {
        let imports = Imports::parse([
            ("lib.rs", "pub use b::B;"),
            ("a.rs", "use crate::B;"),
            ("b/deep/x.rs", "use super::y::Y; use crate::a::A;"),
            ("b/deep/y.rs", "use super::x::X;"),
        ]);
        let parents = imports.parents();
        let cycles: Vec<_> = parents.iter().filter_map(|parent| imports.cycle(parent)).collect();
        assert_eq!(cycles, [["a", "b", "a"], ["x", "y", "x"]]);
    }
}
