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
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => Cow::Owned(utf16(rest, u16::from_le_bytes)?),
        [0xfe, 0xff, rest @ ..] => Cow::Owned(utf16(rest, u16::from_be_bytes)?),
        _ => Cow::Borrowed(utf8(bytes)?),
    };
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

fn utf8(bytes: &[u8]) -> Result<&str, NoText> {
    std::str::from_utf8(bytes).map_err(|error| {
        let good = std::str::from_utf8(&bytes[..error.valid_up_to()]).unwrap_or_default();
        let (line, column) = line_and_column(good, good.len());
        let byte = bytes.get(error.valid_up_to()).copied().unwrap_or(0);
        NoText { line, column, found: format!("byte 0x{byte:02x}"), fix: SAVE }
    })
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, NoText> {
    let pairs = bytes.chunks_exact(2);
    let is_whole = pairs.remainder().is_empty();
    let units = pairs.map(|pair| unit([pair[0], pair[1]]));
    let text: Result<String, _> = char::decode_utf16(units).collect();
    text.ok().filter(|_| is_whole).ok_or_else(|| NoText {
        line: 1,
        column: 1,
        found: "damaged UTF-16".to_owned(),
        fix: SAVE,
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
            (&b"a: 1\n# f\xfcr"[..], 2, 4, "byte 0xfc"),
            (b"\xff\xfea", 1, 1, "damaged UTF-16"),
            (b"\0\0\0\0", 1, 1, "only zero bytes, which can result from a power cut"),
            (b"a\0:\0 \x001\0", 1, 2, "UTF-16 without a byte order mark"),
            (b"a: 1\nb: \0", 2, 4, "a zero byte"),
        ] {
            assert_eq!(error_of(bytes), (line, column, found.to_owned()), "{bytes:?}");
        }
    }
}
