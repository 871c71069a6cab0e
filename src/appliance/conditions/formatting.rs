//! Sizes, times and foreign text, as people read them.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;

/// Longest text from outside that goes into a report, in characters.
const FOREIGN_MAX: usize = 400;

/// A number of bytes.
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

/// The time of an fsync. `u64::MAX` stands for one above all buckets.
pub fn micros(micros: u64) -> String {
    match micros {
        u64::MAX => "more than 30 s".to_owned(),
        0..1_000 => format!("{micros} µs"),
        1_000..1_000_000 => format!("{} ms", micros.div_ceil(1_000)),
        _ => format!("{:.1} s", Duration::from_micros(micros).as_secs_f64()),
    }
}

/// A length of time, in the largest unit of which it has two.
pub fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} minutes", seconds / 60),
        7_200..172_800 => format!("{} hours", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// A time in seconds since 1970.
pub fn to_the_minute(seconds: i64) -> String {
    let time = Timestamp::from_second(seconds).unwrap_or_default();
    time.strftime("%Y-%m-%d %H:%M UTC").to_string()
}

/// Seconds since 1970.
pub fn unix(wall: SystemTime) -> i64 {
    Timestamp::try_from(wall).unwrap_or_default().as_second()
}

/// Text from outside as one line of bounded length that a terminal does not obey.
pub fn one_line(text: &str) -> String {
    let words = text.split(|c: char| c.is_whitespace() || c.is_control());
    let mut line = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
    if let Some((end, _)) = line.char_indices().nth(FOREIGN_MAX) {
        line.truncate(end);
        line.push('…');
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_text_is_one_bounded_line_without_control_characters() {
        assert_eq!(one_line("a\n  b\x1b[2Jc\0"), "a b [2Jc");
        assert_eq!(one_line(&"é".repeat(FOREIGN_MAX)), "é".repeat(FOREIGN_MAX));
        assert_eq!(one_line(&"é".repeat(5_000)), "é".repeat(FOREIGN_MAX) + "…");
    }
}
