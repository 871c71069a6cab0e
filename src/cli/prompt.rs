//! Asks the operator a question on the terminal.
//!
//! A command runs all its tasks on one thread. While that thread waits for an answer, the command's
//! connections miss their pings, and the servers close them after ten seconds. Async code therefore
//! asks with [`confirm_while_connected`].

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use k3s_server_base::env::threads;

/// The fix of a command that was not confirmed.
pub(super) const HOW_TO_CONFIRM: &str =
    "answer `y` on a terminal; in a script, or over ssh without -t, add --yes";

/// Asks a yes/no question. Returns false if standard input is not a terminal.
pub(super) fn confirm(question: &str) -> bool {
    let input = io::stdin();
    let mut terminal = io::stderr();
    if !input.is_terminal() {
        return false;
    }
    debug_assert!(
        tokio::runtime::Handle::try_current().is_err(),
        "async code must call `confirm_while_connected`"
    );
    let mut line = String::new();
    let prompted = write!(terminal, "{question} [y/N] ").and_then(|()| terminal.flush());
    let read = prompted.and_then(|()| input.lock().read_line(&mut line));
    read.is_ok() && matches!(line.trim(), "y" | "Y" | "yes")
}

/// Asks like [`confirm`], while the command's other tasks keep running.
pub(super) async fn confirm_while_connected(question: &str) -> bool {
    let question = question.to_owned();
    threads::apart("prompt", move || confirm(&question)).await.unwrap_or(false)
}
