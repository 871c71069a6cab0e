//! Checks that `cargo install --git` finds exactly one package with a binary. If a repository has
//! several, Cargo requires the user to name one.

use std::fs;
use std::path::{Path, PathBuf};

/// Finds the manifests as Cargo does: in every directory except hidden ones and `target`.
fn manifests(dir: &Path, out: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if name == "Cargo.toml" {
            out.push(path);
        } else if path.is_dir() && !name.starts_with('.') && name != "target" {
            manifests(&path, out);
        }
    }
}

#[test]
fn one_program_can_be_installed_from_the_repository() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut all = Vec::new();
    manifests(root, &mut all);
    assert!(2 < all.len(), "{all:?}");
    let with_programs: Vec<_> = all
        .iter()
        .filter(|manifest| {
            let text = fs::read_to_string(manifest).unwrap();
            let found_by_itself = manifest.with_file_name("src").join("main.rs").exists()
                && !text.contains("\nautobins = false\n");
            found_by_itself || text.contains("\n[[bin]]\n")
        })
        .collect();
    assert_eq!(with_programs, [&root.join("Cargo.toml")]);
}
