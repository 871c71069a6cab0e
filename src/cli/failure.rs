//! The error type of all commands, and conversions from other modules' errors.

use std::io;

use k3s_server_appliance::boards::record::RecordError;
use k3s_server_appliance::rollout::RolloutError;
use k3s_server_base::fix_steps::Fixable;
pub use k3s_server_base::systemd::Exit;

/// The failure of a command, with its exit status, message and suggested fix.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct CommandFailure {
    /// The exit status, which tells systemd whether a restart could help.
    pub exit: Exit,
    /// The error message. It is empty if the command has already printed the error.
    pub text: String,
    /// The suggested fix, printed after `fix:`.
    pub fix: Option<String>,
}

impl CommandFailure {
    /// Creates a failure that may not recur on a retry.
    pub fn failed(text: impl Into<String>) -> Self {
        Self { exit: Exit::Failed, text: text.into(), fix: None }
    }

    /// Creates a failure with the message and the fix of an error.
    pub fn of(error: &impl Fixable) -> Self {
        Self { exit: Exit::Failed, text: error.to_string(), fix: error.fix() }
    }

    /// Creates a failure that only a configuration change can resolve. systemd does not restart the
    /// unit after it.
    pub fn configuration(text: impl Into<String>) -> Self {
        Self { exit: Exit::Configuration, text: text.into(), fix: None }
    }

    /// Creates a failure that only sets the exit status, and prints no message.
    pub const fn silent(exit: Exit) -> Self {
        Self { exit, text: String::new(), fix: None }
    }

    /// Turns this failure into a configuration failure if `is_so` is true.
    #[must_use]
    pub fn of_configuration_if(self, is_so: bool) -> Self {
        if is_so { Self { exit: Exit::Configuration, ..self } } else { self }
    }

    /// Sets the suggested fix.
    #[must_use]
    pub fn fix(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(fix.into());
        self
    }

    /// Sets the suggested fix, or clears it if there is none.
    #[must_use]
    pub fn fix_if_any(mut self, fix: Option<impl Into<String>>) -> Self {
        self.fix = fix.map(Into::into);
        self
    }
}

impl From<io::Error> for CommandFailure {
    /// Converts a failure to write the output.
    fn from(error: io::Error) -> Self {
        // This is no success, because a command that changes something prints before it acts.
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::silent(Exit::OutputClosed);
        }
        Self::failed(format!("cannot write the output: {error}"))
    }
}

/// Creates a failure with the error's message and no suggested fix.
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
        Self::of(&error)
    }
}
