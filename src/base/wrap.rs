//! Wraps text so that it fits a terminal of 80 columns.
//!
//! # Invariants
//!
//! - No text is lost, except for the spaces at which lines are broken.
//! - Neither a word nor a span in backticks is split, however long it is, so that paths and
//!   commands can be copied.

/// The terminal width to which output is wrapped.
pub const COLUMNS: usize = 80;

/// Splits `text` at the spaces outside backticks. A backtick without a partner is ordinary text.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let mut backticks_left = text.matches('`').count() / 2 * 2;
    text.split(move |character| {
        if character == '`' {
            backticks_left = backticks_left.saturating_sub(1);
        }
        character == ' ' && backticks_left.is_multiple_of(2)
    })
}

/// Splits `text` at spaces into lines of at most `width` characters. A longer word gets its own
/// line.
pub fn fold(text: &str, width: usize) -> Vec<String> {
    let mut pieces = vec![String::new()];
    for word in words(text) {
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

/// Returns `lead` followed by the wrapped `text`, with continuation lines aligned below the start
/// of the text. Line breaks and indentation in the text are preserved.
pub fn hanging(lead: &str, text: &str) -> String {
    let below = " ".repeat(lead.chars().count());
    let mut lines = Vec::new();
    for line in text.lines() {
        let words = line.trim_start();
        let inner = &line[..line.len() - words.len()];
        let width = COLUMNS.saturating_sub(below.len() + inner.len());
        lines.extend(fold(words, width).into_iter().map(|piece| format!("{inner}{piece}")));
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
    fn command_stays_on_one_line() {
        assert_eq!(fold("run `a b c`, or `d e`", 5), ["run", "`a b c`,", "or", "`d e`"]);
        assert_eq!(fold("`a b` then ` c d", 5), ["`a b`", "then", "` c d"]);
    }

    #[test]
    fn continuation_lines_are_aligned_below_the_start_of_the_text() {
        let text = "word ".repeat(20);
        let hung = hanging("  fix: ", text.trim_end());
        assert_eq!(hung.lines().count(), 2);
        for line in hung.lines() {
            assert!(line.len() <= COLUMNS && line[7..].starts_with("word"), "{line}");
        }
        assert_eq!(hanging("a ", "b\n c"), "a b\n   c");
    }
}
