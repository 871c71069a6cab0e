//! Breaks text so that it fits a terminal of 80 columns.
//!
//! # Invariants
//!
//! - Nothing is left out: the pieces in their order are the text, but for blanks where it was
//!   broken.
//! - A word stays whole, however long it is: paths and commands are there to be copied.

/// The narrowest terminal that is thought of.
pub const COLUMNS: usize = 80;

/// The text in pieces of at most `width` characters, as far as its words allow.
pub fn fold(text: &str, width: usize) -> Vec<String> {
    let mut pieces = vec![String::new()];
    for word in text.split(' ') {
        let last = pieces.len() - 1;
        let piece = &mut pieces[last];
        if piece.is_empty() {
            piece.push_str(word);
        } else if piece.chars().count() + 1 + word.chars().count() <= width {
            piece.push(' ');
            piece.push_str(word);
        } else {
            pieces.push(word.to_owned());
        }
    }
    pieces
}

/// `lead` and the text behind it; what does not fit goes on below its beginning. Lines of the text
/// stay lines, indented as they are.
pub fn hanging(lead: &str, text: &str) -> String {
    let below = " ".repeat(lead.chars().count());
    let mut lines = Vec::new();
    for line in text.lines() {
        let words = line.trim_start();
        let inner = &line[..line.len() - words.len()];
        let room = COLUMNS.saturating_sub(below.len() + inner.len());
        lines.extend(fold(words, room).into_iter().map(|piece| format!("{inner}{piece}")));
    }
    format!("{lead}{}", lines.join(&format!("\n{below}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_broken_at_blanks_and_words_stay_whole() {
        assert_eq!(fold("one two three", 7), ["one two", "three"]);
        assert_eq!(fold("one two three", 80), ["one two three"]);
        assert_eq!(fold("/a/long/path or none", 8), ["/a/long/path", "or none"]);
        assert_eq!(fold("", 8), [""]);
        assert_eq!(fold("é é é", 3), ["é é", "é"], "characters count, not bytes");
    }

    #[test]
    fn what_does_not_fit_goes_on_below_the_beginning() {
        let text = "word ".repeat(20);
        let hung = hanging("  fix: ", text.trim_end());
        assert_eq!(hung.lines().count(), 2);
        for line in hung.lines() {
            assert!(line.len() <= COLUMNS && line[7..].starts_with("word"), "{line}");
        }
        assert_eq!(hanging("a ", "b\n c"), "a b\n   c");
    }
}
