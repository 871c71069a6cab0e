//! Formats sizes, durations and untrusted text for display.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;

/// The maximum length of untrusted text in a report, in characters.
const UNTRUSTED_CHARS_MAX: usize = 400;

/// Formats a byte count with a binary unit, such as `1.5 GiB`.
pub fn size(bytes: u64) -> String {
    #[allow(clippy::cast_precision_loss, reason = "shown with one digit after the point")]
    let of = |unit: u64| bytes as f64 / unit as f64;
    match bytes {
        0..1_024 => format!("{bytes} B"),
        1_024..1_048_576 => format!("{:.1} KiB", of(1 << 10)),
        1_048_576..1_073_741_824 => format!("{:.1} MiB", of(1 << 20)),
        _ => format!("{:.1} GiB", of(1 << 30)),
    }
}

/// Formats an fsync latency. `u64::MAX` means that it exceeded the largest histogram bucket.
pub fn micros(micros: u64) -> String {
    match micros {
        u64::MAX => "more than 30 s".to_owned(),
        0..1_000 => format!("{micros} µs"),
        1_000..1_000_000 => format!("{} ms", micros.div_ceil(1_000)),
        _ => format!("{:.1} s", Duration::from_micros(micros).as_secs_f64()),
    }
}

/// Formats a duration in the largest unit that gives a value of at least two.
pub fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} minutes", seconds / 60),
        7_200..172_800 => format!("{} hours", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Formats Unix seconds as a UTC date and time, to the minute.
pub fn to_the_minute(seconds: i64) -> String {
    let time = Timestamp::from_second(seconds).unwrap_or_default();
    time.strftime("%Y-%m-%d %H:%M UTC").to_string()
}

/// Converts a wall-clock time to Unix seconds.
pub fn unix(wall: SystemTime) -> i64 {
    Timestamp::try_from(wall).unwrap_or_default().as_second()
}

/// Reduces untrusted text to one line of bounded length, without terminal control characters.
pub fn one_line(text: &str) -> String {
    let words = text.split(|c: char| c.is_whitespace() || c.is_control());
    let mut line = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
    if let Some((end, _)) = line.char_indices().nth(UNTRUSTED_CHARS_MAX) {
        line.truncate(end);
        line.push('…');
    }
    line
}

/// Formats untrusted text as one argument of a shell command.
pub fn shell_word(text: &str) -> String {
    crate::fix_steps::quoted(&one_line(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_text_becomes_one_bounded_line_without_control_characters() {
        assert_eq!(one_line("a\n  b\x1b[2Jc\0"), "a b [2Jc");
        assert_eq!(one_line(&"é".repeat(UNTRUSTED_CHARS_MAX)), "é".repeat(UNTRUSTED_CHARS_MAX));
        assert_eq!(one_line(&"é".repeat(5_000)), "é".repeat(UNTRUSTED_CHARS_MAX) + "…");
    }
}
