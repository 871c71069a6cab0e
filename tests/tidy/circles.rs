//! Finds circles of files: files that need each other cannot be read one after the other.
//!
//! What a file needs is read from its paths (`use`, and those written out in the code). A name that a `mod.rs` only passes on belongs
//! to the file that defines it, so passing names on closes no circle. Nor does what a `mod.rs` takes from the files below it: it is
//! read before them, and says what they share.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Handles whose methods and workers stand in files of their own: what these take of them closes no circle.
const HANDLES: &[(&str, &[&str])] =
    &[("node.rs", &["Node", "Shared"]), ("wal/handle.rs", &["Shared", "Batch", "Next"])];

/// A path as it is written, in segments; and the name by which the file knows what it leads to.
struct Import {
    name: String,
    path: Vec<String>,
    passed_on: bool,
}

/// A file as a module: its path in the crate, what it imports, and its code.
struct Module {
    imports: Vec<Import>,
    code: String,
}

/// All files of the program, by module path.
#[derive(Default)]
pub struct Modules(BTreeMap<Vec<String>, (String, Module)>);

impl Modules {
    /// `code` is the file without comments, strings and tests.
    pub fn add(&mut self, file: &Path, code: &str) {
        let mut path: Vec<String> =
            file.with_extension("").iter().map(|part| part.to_string_lossy().into()).collect();
        if path.last().is_some_and(|last| matches!(last.as_str(), "mod" | "lib")) {
            path.pop();
        }
        let (imports, code) = imports(code, &path);
        self.0.insert(path, (file.display().to_string(), Module { imports, code }));
    }

    /// One line for each circle.
    pub fn circles(&self) -> Vec<String> {
        let needs: BTreeMap<&str, BTreeMap<&str, BTreeSet<String>>> = self
            .0
            .iter()
            .map(|(path, (file, module))| (file.as_str(), self.needs(path, file, module)))
            .collect();
        let mut reached: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for start in needs.keys() {
            let mut seen = BTreeSet::new();
            let mut next = vec![*start];
            while let Some(file) = next.pop() {
                next.extend(needs[file].keys().filter(|other| seen.insert(**other)));
            }
            reached.insert(start, seen);
        }
        let circles: BTreeSet<Vec<&str>> = reached
            .iter()
            .filter(|(file, seen)| seen.contains(*file))
            .map(|(file, seen)| {
                seen.iter().filter(|other| reached[**other].contains(file)).copied().collect()
            })
            .collect();
        circles
            .iter()
            .map(|circle| {
                let mut text = format!("{} need each other:", circle.join(", "));
                for file in circle {
                    for (other, names) in needs[file].iter().filter(|(one, _)| circle.contains(one))
                    {
                        let names: Vec<&str> = names.iter().map(String::as_str).collect();
                        text.push_str(&format!(
                            "\n  {file} takes {} from {other}",
                            names.join(", ")
                        ));
                    }
                }
                text
            })
            .collect()
    }

    /// Files that one needs, and the names it takes from each.
    fn needs(
        &self,
        path: &[String],
        file: &str,
        module: &Module,
    ) -> BTreeMap<&str, BTreeSet<String>> {
        let mut needs: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
        let below = file.strip_suffix("mod.rs").unwrap_or(file);
        let mut need = |path: &[String]| {
            if let Some((other, name)) = self.find(path, 0)
                && !other.starts_with(below)
                && !HANDLES.iter().any(|(file, names)| *file == other && names.contains(&&*name))
            {
                needs.entry(other).or_default().insert(name);
            }
        };
        for import in &module.imports {
            if self.0.contains_key(&import.path) {
                // A module: what counts is what is taken from it.
                for taken in paths_after(&module.code, &format!("{}::", import.name)) {
                    need(&[import.path.as_slice(), &taken].concat());
                }
            } else if !import.passed_on {
                need(&import.path);
            }
        }
        for start in ["crate::", "super::", "self::"] {
            for taken in paths_after(&module.code, start) {
                let mut written = vec![start.trim_end_matches("::").to_owned()];
                written.extend(taken);
                need(&absolute(&written, path));
            }
        }
        needs
    }

    /// The file that defines what a path leads to, and the name of it.
    fn find(&self, path: &[String], depth: usize) -> Option<(&str, String)> {
        let known = (0..=path.len()).rev().find(|end| self.0.contains_key(&path[..*end]))?;
        let (file, module) = &self.0[&path[..known]];
        let name = path.get(known)?;
        let passed_on = module.imports.iter().find(|one| one.passed_on && one.name == *name);
        if let Some(import) = passed_on.filter(|_| depth < 8) {
            let whole = [import.path.as_slice(), &path[known + 1..]].concat();
            return self.find(&whole, depth + 1);
        }
        Some((file, name.clone()))
    }
}

/// The `use` declarations of a file, and its code without them.
fn imports(code: &str, path: &[String]) -> (Vec<Import>, String) {
    let (mut imports, mut rest, mut inside) = (Vec::new(), String::new(), String::new());
    for line in code.split_inclusive('\n') {
        let start = line.trim_start();
        let begins = ["use ", "pub use ", "pub(super) use ", "pub(crate) use "];
        if inside.is_empty() && !begins.iter().any(|begin| start.starts_with(begin)) {
            rest.push_str(line);
            continue;
        }
        inside.push_str(line);
        if line.contains(';') {
            let passed_on = inside.trim_start().starts_with("pub");
            let tree = inside.split_once("use ").map_or("", |(_, tree)| tree);
            let tree: String = tree.split(';').next().unwrap_or_default().into();
            expand(&mut Vec::new(), &tree, &mut |name, written| {
                let path = absolute(written, path);
                imports.push(Import { name: name.to_owned(), path, passed_on });
            });
            inside.clear();
        }
    }
    (imports, rest)
}

/// `a::{b, c as d}` -> (b, [a, b]), (d, [a, c]).
fn expand(before: &mut Vec<String>, tree: &str, found: &mut impl FnMut(&str, &[String])) {
    let tree = tree.trim();
    if let Some(list) = tree.strip_prefix('{').and_then(|list| list.strip_suffix('}')) {
        let (mut depth, mut start) = (0, 0);
        for (index, byte) in list.bytes().enumerate() {
            match byte {
                b'{' => depth += 1,
                b'}' => depth -= 1,
                b',' if depth == 0 => {
                    expand(before, &list[start..index], found);
                    start = index + 1;
                }
                _ => {}
            }
        }
        expand(before, &list[start..], found);
        return;
    }
    if let Some((first, rest)) = tree.split_once("::") {
        before.push(first.trim().to_owned());
        expand(before, rest, found);
        before.pop();
        return;
    }
    let (what, name) = tree.split_once(" as ").unwrap_or((tree, tree));
    match (what.trim(), before.last().cloned()) {
        ("", _) => {}
        ("self", Some(last)) => found(if name == tree { &last } else { name.trim() }, before),
        (what, _) => {
            before.push(what.to_owned());
            found(name.trim(), before);
            before.pop();
        }
    }
}

/// From the root of the crate; other crates lead nowhere.
fn absolute(written: &[String], module: &[String]) -> Vec<String> {
    let mut path = match written.first().map(String::as_str) {
        Some("crate") => Vec::new(),
        Some("super") => module[..module.len().saturating_sub(1)].to_vec(),
        // A submodule may be named without `self`.
        _ => module.to_vec(),
    };
    let skip = usize::from(matches!(
        written.first().map(String::as_str),
        Some("crate" | "super" | "self")
    ));
    path.extend_from_slice(&written[skip..]);
    path
}

/// What follows `start` wherever the code has it, in segments.
fn paths_after(code: &str, start: &str) -> Vec<Vec<String>> {
    let part = |c: char| c.is_alphanumeric() || c == '_';
    let places = code
        .match_indices(start)
        .filter(|(at, _)| !code[..*at].ends_with(|c: char| part(c) || c == ':' || c == '$'));
    places
        .map(|(at, _)| {
            let mut rest = &code[at + start.len()..];
            let mut path = Vec::new();
            loop {
                let end = rest.find(|c| !part(c)).unwrap_or(rest.len());
                path.push(rest[..end].to_owned());
                match rest[end..].strip_prefix("::") {
                    Some(next) if next.starts_with(part) => rest = next,
                    _ => return path,
                }
            }
        })
        .collect()
}
