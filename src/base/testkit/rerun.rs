//! Reruns a test in its own process, for tests that change process-wide state.
//!
//! The environment, the mounts and the logger of a process cannot be changed while other tests run
//! in it. The test therefore starts its own binary in the required environment, with its own name
//! as the filter, and does its work there:
//!
//! ```ignore
//! const TEST: &str = concat!(module_path!(), "::name_of_this_test");
//! if !rerun::is_child(TEST) {
//!     rerun::pass(TEST, rerun::this_binary().env("NOTIFY_SOCKET", path));
//!     return;
//! }
//! ```

use std::process::Command;

/// The environment variable that holds the name of the test that the child runs.
const MARK: &str = "K3S_SERVER_TEST_CHILD";

/// Returns whether this process is the child that was started to run `test`.
pub fn is_child(test: &str) -> bool {
    std::env::var_os(MARK).is_some_and(|name| name == test)
}

/// Returns a command that starts the current test binary.
pub fn this_binary() -> Command {
    match std::env::current_exe() {
        Ok(path) => Command::new(path),
        Err(error) => panic!("the test binary cannot be found: {error}"),
    }
}

/// Runs `test`, whose path starts with the crate name, through `command`, which must start the test
/// binary. Returns the child's stderr, and panics unless the test ran and passed.
pub fn pass(test: &str, command: &mut Command) -> String {
    let filter = test.split_once("::").map_or(test, |(_, path)| path);
    command.args([filter, "--exact", "--nocapture", "--test-threads=1"]).env(MARK, test);
    let output = match command.output() {
        Ok(output) => output,
        Err(error) => panic!("{command:?} cannot be run: {error}"),
    };
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    // The exit status alone is not enough, because a filter that matches no test also succeeds.
    assert!(
        output.status.success() && stdout.contains("test result: ok. 1 passed"),
        "{test} did not pass in its own process: {}\n{stdout}{stderr}",
        output.status
    );
    stderr
}
