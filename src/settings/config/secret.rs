//! Keeps secrets out of logs: a [`Secret`] prints as asterisks in every format.

use std::fmt;

/// A token, password or key. Only [`Secret::expose`] returns the text, so every use is easy to
/// find.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

/// The placeholder that is printed instead of a secret.
pub const REDACTED: &str = "********";

impl Secret {
    /// Wraps the text.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the secret text. Never log it, put it into an error, or pass it as a process
    /// argument.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(REDACTED)
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(REDACTED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_way_of_printing_shows_the_text() {
        let secret = Secret::new("correct horse");

        assert_eq!(format!("{secret} {secret:?} {secret:#?}"), "******** ******** ********");
        assert_eq!(secret.expose(), "correct horse");
    }
}
