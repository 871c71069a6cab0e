//! Links between the pages lead to a file and a heading that exist, and modules that the pages name exist.

use std::fs;
use std::path::{Path, PathBuf};

/// The lines outside of fenced code.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    text.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// What a heading is called in a link: lower case, hyphens for spaces, no other signs.
fn anchor(heading: &str) -> String {
    let kept = heading.trim_start_matches('#').trim().to_lowercase();
    let sign = |c: char| match c {
        ' ' => Some('-'),
        c if c.is_alphanumeric() || c == '-' || c == '_' => Some(c),
        _ => None,
    };
    kept.chars().filter_map(sign).collect()
}

/// `[text](target)`: the targets in one line.
fn targets(line: &str) -> impl Iterator<Item = &str> {
    line.split("](").skip(1).filter_map(|rest| rest.split_once(')').map(|(target, _)| target))
}

fn is_broken(page: &Path, target: &str) -> bool {
    if target.contains("://") {
        return false;
    }
    let (file, heading) = target.split_once('#').unwrap_or((target, ""));
    let file = if file.is_empty() { page.to_owned() } else { page.parent().unwrap().join(file) };
    if heading.is_empty() {
        return !file.exists();
    }
    let text = fs::read_to_string(file).unwrap_or_default();
    !prose(&text).any(|line| line.starts_with('#') && anchor(line) == heading)
}

/// `wal::batch` is `src/store/wal/batch.rs`. Types and functions are left to the compiler's own documentation.
fn is_missing(name: &str) -> bool {
    let is_module = |part: &str| part.chars().all(|c| c.is_ascii_lowercase() || c == '_');
    let parts: Vec<&str> = name.split("::").collect();
    if parts.len() < 2 || !parts.iter().all(|part| is_module(part)) {
        return false;
    }
    let has_module = |package: &PathBuf| package.join(parts[0]).join("mod.rs").is_file();
    let packages = crate::packages().into_iter().filter(has_module);
    let paths: Vec<_> = packages.map(|package| package.join(parts.join("/"))).collect();
    !paths.is_empty() && !paths.iter().any(|it| it.is_dir() || it.with_extension("rs").is_file())
}

#[test]
fn links_and_module_names_of_the_pages_are_right() {
    let root = crate::root();
    let mut all = crate::project_files::all(root);
    all.retain(|path| path.extension().is_some_and(|end| end == "md"));
    assert!(all.len() > 10, "{all:?}");
    let mut errors = Vec::new();
    for page in &all {
        let text = fs::read_to_string(page).unwrap();
        let shown = page.strip_prefix(root).unwrap().display();
        for line in prose(&text) {
            let broken = targets(line).filter(|target| is_broken(page, target));
            errors.extend(broken.map(|target| format!("{shown}: nothing is at {target}")));
            let names = line.split('`').skip(1).step_by(2).filter(|name| is_missing(name));
            errors.extend(names.map(|name| format!("{shown}: there is no module {name}")));
        }
    }
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

#[test]
fn anchors_are_made_as_hosting_sites_make_them() {
    assert_eq!(anchor("### 2. `Configure` it, (now)"), "2-configure-it-now");
}
