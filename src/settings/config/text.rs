//! Decodes the bytes of a small text file, in whichever encoding an editor saved it.
//!
//! K3s accepts UTF-8, UTF-16 with a byte order mark, and all kinds of line endings. A file from
//! Windows works there, so it must work here too.
//!
//! # Invariants
//!
//! - The decoded text has no leading byte order mark and no zero byte, and all its lines end in
//!   `\n`.

use std::borrow::Cow;

/// The reason why a file cannot be decoded as text. Lines and columns start at 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoText {
    /// The line of the first invalid byte.
    pub line: usize,
    /// The column of the first invalid byte, in characters.
    pub column: usize,
    /// A description of what was found.
    pub found: String,
    /// The suggested fix.
    pub fix: &'static str,
}

const SAVE: &str = "save the file as UTF-8";

/// Decodes a file and normalizes its line endings.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NoText> {
    const MARK: char = '\u{feff}';
    // A byte order mark selects UTF-16 instead.
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed {
        let at = text.find(char::REPLACEMENT_CHARACTER).unwrap_or_default();
        let (line, column) = line_and_column(&text, at);
        let found = format!("bytes that are not valid {}", encoding.name());
        return Err(NoText { line, column, found, fix: SAVE });
    }

    if let Some(at) = text.find('\0') {
        return Err(zero_byte(&text, at));
    }
    Ok(match text {
        Cow::Borrowed(text) if !text.contains('\r') => Cow::Borrowed(text.trim_start_matches(MARK)),
        text @ (Cow::Borrowed(_) | Cow::Owned(_)) => {
            let text = text.trim_start_matches(MARK);
            Cow::Owned(text.replace("\r\n", "\n").replace('\r', "\n"))
        }
    })
}

fn zero_byte(text: &str, at: usize) -> NoText {
    let (line, column) = line_and_column(text, at);
    let (found, fix) = if text.bytes().all(|byte| byte == 0) {
        ("only zero bytes, which can result from a power cut", "write the file again")
    } else if at < 2 && text.len() / 3 < text.matches('\0').count() {
        ("UTF-16 without a byte order mark", SAVE)
    } else {
        ("a zero byte", "remove it")
    };
    NoText { line, column, found: found.to_owned(), fix }
}

/// Converts a byte offset to a line and a column in characters, both starting at 1.
pub(super) fn line_and_column(text: &str, offset: usize) -> (usize, usize) {
    let before = text.get(..offset).unwrap_or(text);
    let line_start = before.rfind('\n').map_or(0, |at| at + 1);
    let line = before.bytes().filter(|b| *b == b'\n').count() + 1;
    (line, before[line_start..].chars().count() + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16_of(text: &str, bytes_of: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes_of).collect()
    }

    #[test]
    fn every_encoding_decodes_to_the_same_text() {
        let clean = "a: é\nb: 1\n";
        let windows = clean.replace('\n', "\r\n");
        for bytes in [
            clean.as_bytes().to_vec(),
            windows.as_bytes().to_vec(),
            clean.replace('\n', "\r").into_bytes(),
            format!("\u{feff}{windows}").into_bytes(),
            utf16_of(&format!("\u{feff}{windows}"), u16::to_le_bytes),
            utf16_of(&format!("\u{feff}{clean}"), u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).unwrap(), clean, "{bytes:?}");
        }
    }

    #[test]
    fn invalid_text_is_reported_with_its_position() {
        let error_of = |bytes: &[u8]| {
            let wrong = decode(bytes).unwrap_err();
            (wrong.line, wrong.column, wrong.found)
        };
        for (bytes, line, column, found) in [
            (&b"a: 1\n# f\xfcr"[..], 2, 4, "bytes that are not valid UTF-8"),
            (b"\xff\xfea\0\n\0b\0c", 2, 2, "bytes that are not valid UTF-16LE"),
            (b"\xfe\xff\0a\xd8\0\0b", 1, 2, "bytes that are not valid UTF-16BE"),
            (b"\0\0\0\0", 1, 1, "only zero bytes, which can result from a power cut"),
            (b"a\0:\0 \x001\0", 1, 2, "UTF-16 without a byte order mark"),
            (b"a: 1\nb: \0", 2, 4, "a zero byte"),
        ] {
            assert_eq!(error_of(bytes), (line, column, found.to_owned()), "{bytes:?}");
        }
    }
}
