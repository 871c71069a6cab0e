//! Lists the project's own files without git, which a source archive lacks. `tests/it` shares this
//! file by `#[path]`.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Returns the files below `root` in order, without hidden ones and what a `.gitignore` names.
pub fn all(root: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    collect(root, &[], &mut files);
    files.sort();
    files
}

fn collect(dir: &Path, ignored_above: &[PathBuf], files: &mut Vec<PathBuf>) {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        // Another user has created this directory, so it is no part of the clone.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return,
        Err(error) => panic!("cannot list {}: {error}", dir.display()),
    };

    let mut ignored = ignored_above.to_vec();
    let patterns = fs::read_to_string(dir.join(".gitignore")).unwrap_or_default();
    ignored.extend(patterns.lines().filter(|line| !line.is_empty()).map(PathBuf::from));

    for entry in entries {
        let entry = entry.unwrap();
        let path = entry.path();
        let is_hidden = entry.file_name().to_string_lossy().starts_with('.');
        if is_hidden || ignored.iter().any(|pattern| path.ends_with(pattern)) {
            continue;
        }

        if entry.file_type().unwrap().is_dir() {
            collect(&path, &ignored, files);
        } else {
            files.push(path);
        }
    }
}
