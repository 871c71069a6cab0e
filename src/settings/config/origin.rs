//! Records where a value was set, so that every message can point at the line to change.

use std::fmt;
use std::sync::Arc;

/// A position in a file. Lines and columns start at 1, and columns count characters, not bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TextPosition {
    /// The path with which the file was opened.
    pub file: Arc<str>,
    pub line: usize,
    pub column: usize,
}

impl fmt::Display for TextPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.file, self.line, self.column)
    }
}

/// The place where a value was set. The order is the one in which messages are sorted: files by
/// line, then the other sources.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ValueOrigin {
    /// A line of a configuration file.
    File(TextPosition),
    /// A command-line argument.
    CommandLine,
    /// An environment variable.
    Environment(&'static str),
    /// The built-in default.
    #[default]
    Default,
}

impl fmt::Display for ValueOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(position) => position.fmt(f),
            Self::CommandLine => f.write_str("command line"),
            Self::Environment(name) => write!(f, "environment variable {name}"),
            Self::Default => f.write_str("default"),
        }
    }
}
