//! Recognizes the tokens of the manual's examples, which are public.

use super::merge::MergedSettings;
use super::problem::{Problem, ProblemKind};

/// The token in today's examples. It is too short to be valid.
pub const TOKEN_PLACEHOLDER: &str = "CHANGE-ME";

/// The instructions for creating a token.
pub const NEW_TOKEN_FIX: &str = "write your own token, the same on every board: the output of \
    `openssl rand -hex 16`, or of `New-Guid` in Windows PowerShell";

/// The valid tokens in the examples of earlier releases. Existing clusters may use them.
const PUBLISHED: [&str; 5] = [
    "a-long-random-text",
    "another-long-random-text",
    "the-same-long-random-text",
    "the-same-long-random-text-on-all-boards",
    "the-token-of-the-cluster",
];

/// Returns whether a token, with or without a CA hash, has the password of an example.
pub fn is_published_token(token: &str) -> bool {
    let password = token.split_once("::server:").map_or(token, |(_, password)| password);
    PUBLISHED.contains(&password.trim())
}

/// Returns the error for the placeholder, or the warning about a published token.
pub(super) fn problem(settings: &MergedSettings) -> Option<Problem> {
    let token = settings.one("token").filter(|_| settings.one("token-file").is_none())?;
    let origin = token.origin.clone();
    if token.text == TOKEN_PLACEHOLDER {
        return Some(Problem::error(origin, "token is still the placeholder").fix(NEW_TOKEN_FIX));
    }
    is_published_token(&token.text).then(|| {
        let what = "token is an example from the manual, with which anyone in your network can \
                    become root on every board";
        let fix = format!(
            "in an existing cluster, run `k3s-server token rotate --new-token-file FILE` with a new \
             token in FILE; for a new cluster, {NEW_TOKEN_FIX}"
        );
        Problem::warning(ProblemKind::Exposed, origin, what).fix(fix)
    })
}
