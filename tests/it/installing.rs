//! Checks that `cargo install --git` finds exactly one package with a binary. If a repository has
//! several, Cargo requires the user to name one.

use std::fs;
use std::path::Path;

use crate::project_files;

#[test]
fn one_program_can_be_installed_from_the_repository() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    // Cargo looks in every directory of a clone, except hidden ones.
    let mut all = project_files::all(root);
    all.retain(|path| path.ends_with("Cargo.toml"));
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

#[test]
fn files_of_a_demo_or_a_build_are_no_part_of_the_project() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    fs::write(root.join(".gitignore"), include_str!("../../.gitignore")).unwrap();
    for directory in ["src", "demo", "fuzz/target", "bench/results", ".hidden"] {
        fs::create_dir_all(root.join(directory)).unwrap();
        fs::write(root.join(directory).join("Cargo.toml"), "").unwrap();
    }

    assert_eq!(project_files::all(root), [root.join("src/Cargo.toml")]);
}
