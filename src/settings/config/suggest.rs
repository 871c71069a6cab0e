//! Finds the known name nearest to a mistyped one.

/// The candidate with the fewest edits, if few enough that it is probably what was meant.
pub fn nearest<'a>(word: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    /// A longer word is not a mistyped name, and comparing would cost its length squared.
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

/// `Cluster_CIDR` and `cluster-cidr` are the same slip.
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
    fn slips_of_the_keyboard_find_their_key() {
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
