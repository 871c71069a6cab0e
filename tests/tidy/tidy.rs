//! Checks on the source text itself: layering, file headers, sizes, width of comments.
//!
//! Cargo holds the order of the layers; this holds the order of the modules inside of each.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

mod circles;
mod features;
mod links;
mod project_files;
mod sentences;
mod text;
mod wording;

use text::{blank_comments_and_strings, blank_test_modules, is_test};

/// Modules that only test code may name.
const TEST_ONLY: &[&str] = &["testkit"];
/// Packages that are one component. Their modules have no order, but their files form no circle.
const UNORDERED: &[&str] = &["raft"];
/// Folders whose `mod.rs` orders its modules, as a `lib.rs` does.
const ORDERED_FOLDERS: &[&str] = &["volumes/model", "volumes/rules", "volumes/daemon"];
/// Blank lines and comments do not count, so that the limit does not reward dense code.
const FUNCTION_LINES_MAX: usize = 70;
const FILE_LINES_MAX: usize = 1_000;
/// rustfmt holds code to this, and leaves comments alone.
const COLUMNS_MAX: usize = 100;
/// Longer functions that are tables, one line an item: splitting them would only hide that.
const TABLES: &[&str] = &["etcd/error.rs: code_and_text"];

/// The top of the repository.
fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

/// The folders that have a `lib.rs`: the layers, then `src` itself.
fn packages() -> Vec<PathBuf> {
    let source = root().join("src");
    let folders = fs::read_dir(&source).unwrap().map(|entry| entry.unwrap().path());
    let mut packages: Vec<_> = folders.filter(|path| path.join("lib.rs").is_file()).collect();
    packages.push(source);
    packages
}

#[test]
fn source_is_tidy() {
    let (packages, mut errors) = (packages(), Vec::new());
    for (index, package) in packages.iter().enumerate() {
        let is_own = |path: &PathBuf| !packages[..index].iter().any(|one| path.starts_with(one));
        let files: Vec<_> = text::files(package).into_iter().filter(is_own).collect();
        let shown = package.strip_prefix(root()).unwrap().display();
        errors.extend(check(package, &files).iter().map(|error| format!("{shown}/{error}")));
    }
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

#[test]
fn modules_of_a_folder_name_only_earlier_ones() {
    let mut errors = Vec::new();
    for folder in ORDERED_FOLDERS.iter().map(|folder| root().join("src").join(folder)) {
        let declarations = fs::read_to_string(folder.join("mod.rs")).unwrap();
        let ranks = rows(&declarations);
        let prefix = format!("crate::{}::", folder.file_name().unwrap().display());
        for path in text::files(&folder) {
            let code = blank_comments_and_strings(&fs::read_to_string(&path).unwrap());
            let relative = path.strip_prefix(&folder).unwrap();
            check_layers(relative, &blank_test_modules(&code), &prefix, &ranks, &mut errors);
        }
    }
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

fn check(package: &Path, files: &[PathBuf]) -> Vec<String> {
    let library = fs::read_to_string(package.join("lib.rs")).unwrap();
    let ranks = rows(&library);
    let (mut errors, mut modules) = (Vec::new(), circles::Modules::default());
    for path in files {
        let text = fs::read_to_string(path).unwrap();
        let relative = path.strip_prefix(package).unwrap();
        check_header(relative, &text, &mut errors);
        check_width(relative, &text, &mut errors);
        let code = blank_comments_and_strings(&text);
        let code = blank_test_modules(&code);
        check_lengths(relative, &text, &code, &mut errors);
        if !UNORDERED.iter().any(|name| package.ends_with(name)) {
            check_layers(relative, &code, "crate::", &ranks, &mut errors);
        }
        if !is_test(relative) && !TEST_ONLY.iter().any(|module| relative.starts_with(module)) {
            modules.add(relative, &code);
        }
    }
    errors.extend(modules.circles());
    errors
}

/// Each paragraph of a `lib.rs` is a row. A module may name only modules of earlier rows.
fn rows(library: &str) -> BTreeMap<&str, usize> {
    let rows = library.split("\n\n").enumerate().flat_map(|(row, paragraph)| {
        let lines = paragraph.lines().map(|line| line.trim_prefix("pub "));
        let modules = lines.filter_map(|line| line.strip_prefix("mod "));
        modules.map(move |module| (ident(module), row))
    });
    rows.collect()
}

fn check_header(path: &Path, text: &str, errors: &mut Vec<String>) {
    if !text.starts_with("//!") {
        errors.push(format!("{}:1: file must open with a //! module doc", path.display()));
    }
}

/// Tables and drawings may be wider.
fn check_width(path: &Path, text: &str, errors: &mut Vec<String>) {
    let mut drawn = false;
    for (index, line) in text.lines().enumerate() {
        let Some(comment) = line.trim_start().strip_prefix("//") else {
            drawn = false;
            continue;
        };
        let comment = comment.trim_start_matches(['/', '!']).trim_start();
        drawn ^= comment.starts_with("```");
        let columns = line.chars().count();
        if COLUMNS_MAX < columns && !drawn && !comment.starts_with('|') {
            let place = format!("{}:{}", path.display(), index + 1);
            errors.push(format!("{place}: comment is {columns} columns, limit {COLUMNS_MAX}"));
        }
    }
}

fn check_lengths(path: &Path, text: &str, code: &str, errors: &mut Vec<String>) {
    let lines = text.lines().count();
    if lines > FILE_LINES_MAX {
        errors.push(format!("{}: {lines} lines, limit {FILE_LINES_MAX}", path.display()));
    }
    let mut offset = 0;
    for line in code.split_inclusive('\n') {
        if is_fn_line(line)
            && let Some(len) = body_lines(&code[offset..])
        {
            let is_table = TABLES.iter().any(|table| {
                let (file, function) = table.split_once(": ").unwrap();
                path.ends_with(file) && line.contains(&format!("fn {function}("))
            });
            if len > FUNCTION_LINES_MAX && !is_table {
                let number = code[..offset].matches('\n').count() + 1;
                errors.push(format!(
                    "{}:{number}: function is {len} lines, limit {FUNCTION_LINES_MAX}",
                    path.display()
                ));
            }
        }
        offset += line.len();
    }
}

fn is_fn_line(line: &str) -> bool {
    let words = line.split_whitespace();
    for word in words {
        match word {
            "fn" => return true,
            "async" | "const" | "unsafe" | "extern" | "\"\"" => {}
            w if w == "pub"
                || w.starts_with("pub(")
                || w.ends_with(')')
                || w == "crate"
                || w == "in" => {}
            _ => return false,
        }
    }
    false
}

/// Lines from the start of `code` to the brace that closes the first body; `None` for a declaration.
fn body_lines(code: &str) -> Option<usize> {
    let (mut parens, mut braces, mut seen) = (0i32, 0i32, false);
    for (index, byte) in code.bytes().enumerate() {
        match byte {
            b'(' | b'[' => parens += 1,
            b')' | b']' => parens -= 1,
            b';' if parens == 0 && !seen => return None,
            b'{' => {
                braces += 1;
                seen = true;
            }
            b'}' => {
                braces -= 1;
                if seen && braces == 0 {
                    let lines = code[..=index].lines();
                    return Some(lines.filter(|line| !line.trim().is_empty()).count());
                }
            }
            _ => {}
        }
    }
    None
}

/// `prefix` is the path of the module that contains the ranked ones.
fn check_layers(
    path: &Path,
    code: &str,
    prefix: &str,
    ranks: &BTreeMap<&str, usize>,
    errors: &mut Vec<String>,
) {
    let first = path.components().next().unwrap().as_os_str().to_str().unwrap();
    let own = first.strip_suffix(".rs").unwrap_or(first);
    if matches!(own, "lib" | "mod" | "main" | "build") || TEST_ONLY.contains(&own) || is_test(path)
    {
        return;
    }
    let Some(&rank) = ranks.get(own) else {
        errors.push(format!("{}: module `{own}` is not declared", path.display()));
        return;
    };
    for (offset, _) in code.match_indices(prefix) {
        if code[..offset].ends_with(|c: char| c.is_alphanumeric() || c == '_' || c == '$') {
            continue;
        }
        for name in named_modules(&code[offset + prefix.len()..]) {
            let line = code[..offset].matches('\n').count() + 1;
            if TEST_ONLY.contains(&name) {
                errors.push(format!("{}:{line}: `{name}` is test-only", path.display()));
            } else if let Some(&other) = ranks.get(name)
                && name != own
                && other >= rank
            {
                errors.push(format!(
                    "{}:{line}: `{own}` (row {rank}) may not name `{name}` (row {other})",
                    path.display()
                ));
            }
        }
    }
}

/// `wal::tail` -> [wal]; `{mvcc, wal::{a, b}}` -> [mvcc, wal].
fn named_modules(rest: &str) -> Vec<&str> {
    if !rest.starts_with('{') {
        return vec![ident(rest)];
    }
    let (mut names, mut depth, mut start) = (Vec::new(), 0, 1);
    for (index, byte) in rest.bytes().enumerate() {
        match byte {
            b'{' => depth += 1,
            b'}' => {
                depth -= 1;
                if depth == 0 {
                    names.push(ident(rest[start..index].trim()));
                    break;
                }
            }
            b',' if depth == 1 => {
                names.push(ident(rest[start..index].trim()));
                start = index + 1;
            }
            _ => {}
        }
    }
    names
}

fn ident(text: &str) -> &str {
    let end = text.find(|c: char| !(c.is_alphanumeric() || c == '_')).unwrap_or(text.len());
    &text[..end]
}

#[test]
fn rows_are_the_paragraphs_of_a_library() {
    let library = "pub mod types;\n\npub mod env;\npub mod metrics;\n";
    assert_eq!(rows(library), BTreeMap::from([("types", 0), ("env", 1), ("metrics", 1)]));
}

#[test]
fn layer_parser_reads_grouped_imports() {
    assert_eq!(named_modules("wal::tail()"), ["wal"]);
    assert_eq!(named_modules("{mvcc, wal::{a, b}, types as t};"), ["mvcc", "wal", "types"]);
    assert_eq!(
        blank_comments_and_strings("a // crate::x\n\"crate::y\" 'c' r#\"z\"#")
            .matches("crate")
            .count(),
        0
    );
}
