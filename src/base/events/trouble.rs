//! Keeps two log messages for `status`, which is often read without the journal: the last error,
//! and a notice that holds for as long as the server runs.

use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

/// Something that went wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trouble {
    /// What the journal says.
    pub text: String,
    /// When.
    pub at: SystemTime,
}

static LAST: Mutex<Option<Trouble>> = Mutex::new(None);
static NOTICE: Mutex<Option<String>> = Mutex::new(None);

/// This was said as an error.
pub fn remember(text: &str, at: SystemTime) {
    let trouble = Trouble { text: text.to_owned(), at };
    *LAST.lock().unwrap_or_else(PoisonError::into_inner) = Some(trouble);
}

/// This holds from now on, until something else does.
pub fn notice(text: Option<String>) {
    *NOTICE.lock().unwrap_or_else(PoisonError::into_inner) = text;
}

/// What holds now.
pub fn standing() -> Option<String> {
    NOTICE.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// The last error of this process.
pub fn last() -> Option<Trouble> {
    LAST.lock().unwrap_or_else(PoisonError::into_inner).clone()
}
