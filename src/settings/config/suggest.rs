//! Finds the known name nearest to a mistyped one.

/// Returns the candidate with the smallest edit distance, if that is small enough to suggest a
/// typo.
pub fn nearest<'a>(word: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    /// The longest word that is compared. A longer one is not a typo, and comparing it takes
    /// quadratic time.
    const WORD_CHARS_MAX: usize = 64;
    let typed: String = word.chars().take(WORD_CHARS_MAX + 1).map(plain).collect();
    let length = typed.chars().count();
    if typed.is_empty() || WORD_CHARS_MAX < length {
        return None;
    }
    let allowed = (length / 3).clamp(1, 4);
    candidates
        .map(|candidate| (strsim::osa_distance(&typed, candidate), candidate))
        .filter(|(edits, candidate)| *edits <= allowed && *edits < candidate.len())
        .min_by_key(|(edits, _)| *edits)
        .map(|(_, candidate)| candidate)
}

/// Returns the [`nearest`] candidate if the word is almost certainly a typo of it. Real flags are
/// as similar as `node-external-ip` and `node-external-dns`, which are three edits apart.
pub fn mistyped<'a>(word: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    const EDITS_MAX: usize = 2;
    nearest(word, candidates).filter(|near| strsim::osa_distance(word, near) <= EDITS_MAX)
}

/// Normalizes a character, so that `Cluster_CIDR` matches `cluster-cidr`.
fn plain(c: char) -> char {
    if c == '_' { '-' } else { c.to_ascii_lowercase() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn near(word: &str) -> Option<&'static str> {
        nearest(word, ["cluster-cidr", "service-cidr", "token", "v", "disable"].into_iter())
    }

    #[test]
    fn typos_find_their_key() {
        assert_eq!(near("cluster-cird"), Some("cluster-cidr"));
        assert_eq!(near("Cluster_CIDR"), Some("cluster-cidr"));
        assert_eq!(near("servce-cidr"), Some("service-cidr"));
        assert_eq!(near("--token"), Some("token"));
    }

    #[test]
    fn other_words_find_nothing() {
        assert_eq!(near("kubeconfig"), None);
        assert_eq!(near("x"), None);
        assert_eq!(near(""), None);
        assert_eq!(near(&"cluster-cidr".repeat(1_000)), None);
    }
}
