//! Requirements of a test. A test whose requirement is missing fails, and never passes unrun.

use std::path::PathBuf;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Fails unless the test runs as root.
///
/// `make test-servers` leaves out the tests that need root by their names, so this function also
/// fails if the name lacks the marker.
#[track_caller]
pub fn root() {
    let has_both_tiers = matches!(env!("CARGO_CRATE_NAME"), "servers" | "abuse" | "image");
    if has_both_tiers && let Some(test) = super::test_name() {
        let is_marked = test.contains("as_root") || test.starts_with("system::");
        assert!(is_marked, "{test} needs root, so its name must begin with `as_root_`");
    }
    assert!(
        nix::unistd::geteuid().is_root(),
        "this test needs root: run `make test-system` as root, or `make test-servers` without it"
    );
}

/// Raises the limit of open files as far as possible, because other tests share it. Fails if that
/// is less than `count`. Only servers that start afterwards inherit the new limit.
#[track_caller]
pub fn open_files(count: u64) {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    assert!(count <= hard, "this test needs {count} open files, but `ulimit -Hn` is {hard}");
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
}

/// Returns the optional input that a variable names. The test must have an `#[ignore]` attribute
/// that names the variable or the make target that sets it, so that a run without the input reports
/// the test as ignored.
#[track_caller]
pub fn input(variable: &str) -> PathBuf {
    let value = std::env::var_os(variable).filter(|value| !value.is_empty());
    value.unwrap_or_else(|| panic!("this test needs the variable {variable}")).into()
}
