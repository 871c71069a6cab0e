//! Publishes the text that a login prints while the cluster needs attention.
//!
//! `systemd/k3s-server-motd` only reads the file, so that a login never waits for the daemon.

use std::path::{Path, PathBuf};

use k3s_server_base::env::small_file;

use super::overview::HealthOverview;

/// The file in the daemon's runtime directory.
const FILE: &str = "motd";

/// The publisher of the file, which writes only when the text changes.
#[derive(Debug, Default)]
pub(super) struct LoginMessage {
    /// The file's path, or `None` without a runtime directory.
    path: Option<PathBuf>,
    published: Option<String>,
}

impl LoginMessage {
    /// Creates the publisher, and removes the text of a process that was killed.
    pub(super) fn new(runtime_dir: Option<&Path>) -> Self {
        let path = runtime_dir.map(|directory| directory.join(FILE));
        let mut message = Self { path, published: None };
        message.write(None);
        message
    }

    pub(super) fn show(&mut self, overview: &HealthOverview) {
        let text = text(overview);
        if text != self.published {
            self.write(text);
        }
    }

    pub(super) fn withdraw(&mut self) {
        if self.published.is_some() {
            self.write(None);
        }
    }

    /// Writes or removes the file. After a failure, the next overview tries again.
    fn write(&mut self, text: Option<String>) {
        let Some(path) = &self.path else { return };
        let written = match &text {
            Some(text) => small_file::publish(path, text.as_bytes(), 0o640),
            None => small_file::withdraw(path).map(drop),
        };
        match written {
            Ok(()) => self.published = text,
            Err(error) => tracing::debug!(%error, "cannot update the message for logins"),
        }
    }
}

/// Returns the headline and the most urgent condition, unless that is only a notice.
fn text(overview: &HealthOverview) -> Option<String> {
    let most_urgent = overview.conditions.first().filter(|first| first.is_alarm())?;
    Some(format!("{}\n{}.\n", overview.headline(), most_urgent.sentence))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::conditions::examples::{board, condition};
    use crate::conditions::{Kind, Severity};

    fn with_condition(severity: Severity) -> HealthOverview {
        let conditions = vec![condition(Kind::TooHot, Some("pi-1"), severity, 0)];
        HealthOverview { conditions, ..HealthOverview::of(&[board(1)]) }
    }

    #[test]
    fn file_exists_only_while_this_process_sees_a_warning() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE);
        fs::write(&path, "left by a killed process").unwrap();

        let mut message = LoginMessage::new(Some(directory.path()));
        assert!(!path.exists());

        let warning = with_condition(Severity::Warning);
        message.show(&warning);
        assert!(fs::read_to_string(&path).unwrap().starts_with(&warning.headline()));

        message.show(&with_condition(Severity::Notice));
        assert!(!path.exists());

        message.show(&warning);
        message.withdraw();
        assert!(!path.exists());
    }
}
