//! Why a command did not do what it should, and what the errors of the other modules become.

use std::io;

use k3s_server_appliance::boards::record::RecordError;
use k3s_server_appliance::rollout::RolloutError;
pub use k3s_server_base::systemd::Exit;

/// Why a command did not do what it should.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct CommandFailure {
    /// Whether starting again could help.
    pub exit: Exit,
    /// What is wrong.
    pub text: String,
    /// What to do.
    pub fix: Option<String>,
}

impl CommandFailure {
    /// Something went wrong that may go right next time.
    pub fn failed(text: impl Into<String>) -> Self {
        Self { exit: Exit::Failed, text: text.into(), fix: None }
    }

    /// The configuration must change first: the unit is not restarted.
    pub fn configuration(text: impl Into<String>) -> Self {
        Self { exit: Exit::Configuration, text: text.into(), fix: None }
    }

    /// The same failure, as one that only another configuration ends, if `is_so`.
    #[must_use]
    pub fn of_configuration_if(self, is_so: bool) -> Self {
        if is_so { Self { exit: Exit::Configuration, ..self } } else { self }
    }

    /// Adds what to do.
    #[must_use]
    pub fn fix(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(fix.into());
        self
    }

    /// Adds what to do, if anything helps.
    #[must_use]
    pub fn remedied(mut self, remedy: Option<impl Into<String>>) -> Self {
        self.fix = remedy.map(Into::into);
        self
    }
}

impl From<io::Error> for CommandFailure {
    /// An output that cannot be written.
    fn from(error: io::Error) -> Self {
        // `| head` has seen enough; that is no failure.
        let exit =
            if error.kind() == io::ErrorKind::BrokenPipe { Exit::Done } else { Exit::Failed };
        Self { exit, text: format!("cannot write the output: {error}"), fix: None }
    }
}

/// A failure with this text, and no remedy.
pub(super) fn failed(error: impl ToString) -> CommandFailure {
    CommandFailure::failed(error.to_string())
}

impl From<RecordError> for CommandFailure {
    fn from(error: RecordError) -> Self {
        RolloutError::Record(error).into()
    }
}

impl From<RolloutError> for CommandFailure {
    fn from(error: RolloutError) -> Self {
        if let RolloutError::Io(error) = error {
            return error.into();
        }
        failed(&error).remedied(error.remedy())
    }
}
