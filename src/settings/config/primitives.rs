//! Parses booleans, numbers and durations as Go does, and explains why a text is invalid.

use std::time::Duration;

use super::severity::ProblemSeverity;

/// The reason why a text is not a valid value. The caller adds the key and the origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParseProblem {
    /// The predicate that follows the key in the message, such as "is not a number".
    pub what: &'static str,
    /// A description of a valid value.
    pub expected: String,
    /// The value that was probably intended, if it can be guessed.
    pub value: Option<String>,
    /// A suggested fix other than a replacement value.
    pub advice: Option<&'static str>,
    /// The severity, which is an error unless K3s would start with this value.
    pub severity: ProblemSeverity,
}

impl ParseProblem {
    pub(super) fn new(what: &'static str, expected: impl Into<String>) -> Self {
        let severity = ProblemSeverity::Error;
        Self { what, expected: expected.into(), value: None, advice: None, severity }
    }

    /// Lowers the severity, for a value with which K3s starts.
    pub(super) const fn tolerated(mut self, severity: ProblemSeverity) -> Self {
        self.severity = severity;
        self
    }

    /// Sets the suggested value, if there is one.
    pub(super) fn maybe(mut self, value: Option<String>) -> Self {
        self.value = value;
        self
    }

    pub(super) fn value(mut self, value: impl Into<String>) -> Self {
        self.value = Some(value.into());
        self
    }

    pub(super) const fn advice(mut self, advice: &'static str) -> Self {
        self.advice = Some(advice);
        self
    }
}

/// Parses a boolean as Go's `strconv.ParseBool` does.
pub fn boolean(text: &str) -> Result<bool, ParseProblem> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => {
            let meant = match text.to_ascii_lowercase().as_str() {
                "true" | "yes" | "y" | "on" | "enabled" => Some("true".to_owned()),
                "false" | "no" | "n" | "off" | "disabled" => Some("false".to_owned()),
                _ => None,
            };
            Err(ParseProblem::new("is not a boolean", "true or false").maybe(meant))
        }
    }
}

/// Parses a decimal number within inclusive bounds.
pub fn integer(text: &str, min: i64, max: i64) -> Result<i64, ParseProblem> {
    let range = min..=max;
    let wrong = |what| ParseProblem::new(what, format!("a decimal number from {min} to {max}"));
    let Some(number) = decimal(text) else {
        // Suggest the intended number for `06443` or `1_000`.
        let digits = text.replace(['_', ' ', ','], "");
        let meant = decimal(digits.trim_start_matches('0')).filter(|number| range.contains(number));
        return Err(wrong("is not a number").maybe(meant.map(|number| number.to_string())));
    };
    if range.contains(&number) { Ok(number) } else { Err(wrong("is out of range")) }
}

pub(super) fn decimal(text: &str) -> Option<i64> {
    let digits = text.trim_prefix('-');
    let is_plain =
        digits.bytes().all(|b| b.is_ascii_digit()) && (digits == "0" || !digits.starts_with('0'));
    text.parse().ok().filter(|_| is_plain)
}

/// Parses an unsigned duration as Go's `time.ParseDuration` does: `250ms`, `1.5h`, `1h30m`, `0`.
pub fn duration(text: &str) -> Result<Duration, ParseProblem> {
    parse_duration(text).ok_or_else(|| {
        let expected = "a number with a unit, such as 250ms, 30s, 5m or 1h30m";
        let plain = text.replace(' ', "").to_ascii_lowercase();
        let days = plain.strip_suffix('d').and_then(|days| days.parse::<u32>().ok());
        let ways = [
            Some(plain.clone()),
            Some(format!("{plain}s")),
            days.map(|days| format!("{}h", u64::from(days) * 24)),
        ];
        let meant = ways.into_iter().flatten().find(|way| parse_duration(way).is_some());
        ParseProblem::new("is not a duration", expected).maybe(meant)
    })
}

fn parse_duration(text: &str) -> Option<Duration> {
    /// Go's own bound: 2^63 - 1 nanoseconds.
    const NANOS_MAX: u128 = i64::MAX as u128;
    if text == "0" {
        return Some(Duration::ZERO);
    }

    let mut rest = text;
    let mut total = 0_u128;
    while !rest.is_empty() {
        let number_end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, tail) = rest.split_at(number_end);
        let unit_end = tail.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_end);
        let nanos: u128 = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            _ => return None,
        };
        total = total.checked_add(scaled(number, nanos)?)?;
        rest = tail;
    }
    if text.is_empty() || NANOS_MAX < total {
        return None;
    }
    Some(Duration::from_nanos(u64::try_from(total).ok()?))
}

/// Multiplies the decimal `number` by `nanos`, truncating to whole nanoseconds.
fn scaled(number: &str, nanos: u128) -> Option<u128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') || 20 < whole.len() {
        return None;
    }
    let mut total =
        if whole.is_empty() { 0 } else { whole.parse::<u128>().ok()?.checked_mul(nanos)? };
    let mut unit = nanos;
    for digit in fraction.bytes() {
        unit /= 10;
        total = total.checked_add(u128::from(digit - b'0') * unit)?;
    }
    Some(total)
}

/// Removes leading zeros from an IPv4 address such as `192.168.001.010`.
pub(super) fn without_zeros(host: &str) -> String {
    let parts: Vec<&str> = host.split('.').collect();
    let is_number = |part: &&str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    if parts.len() != 4 || !parts.iter().all(is_number) {
        return host.to_owned();
    }
    let plain = |part: &&str| {
        let plain = part.trim_start_matches('0');
        if plain.is_empty() { "0".to_owned() } else { plain.to_owned() }
    };
    parts.iter().map(plain).collect::<Vec<_>>().join(".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn booleans_are_those_of_go() {
        for text in ["1", "t", "T", "TRUE", "true", "True"] {
            assert_eq!(boolean(text), Ok(true), "{text}");
        }
        for text in ["0", "f", "F", "FALSE", "false", "False"] {
            assert_eq!(boolean(text), Ok(false), "{text}");
        }
        for text in ["", "yes", "on", "tRUE", " true", "2"] {
            assert!(boolean(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_are_those_of_go() {
        let ms = Duration::from_millis;
        for (text, expected) in [
            ("0", ms(0)),
            ("0s", ms(0)),
            ("250ms", ms(250)),
            ("1.5h", ms(5_400_000)),
            ("1h30m", ms(5_400_000)),
            (".5s", ms(500)),
            ("1.s", ms(1_000)),
            ("10m0s", ms(600_000)),
            ("1us", Duration::from_micros(1)),
            ("1µs", Duration::from_micros(1)),
            ("1.0000000001s", ms(1_000)),
        ] {
            assert_eq!(duration(text), Ok(expected), "{text}");
        }
        for text in [
            "",
            "5",
            "s",
            ".s",
            "1.2.3s",
            "-5s",
            "+5s",
            "5 s",
            "5S",
            "1d",
            "99999999999999999999999h",
            "300000000h",
            "1e3s",
        ] {
            assert!(duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn numbers_are_decimal_and_bounded() {
        assert_eq!(integer("65535", 1, 65_535), Ok(65_535));
        assert_eq!(integer("-3", -5, 5), Ok(-3));
        for text in [
            "",
            "-",
            "0",
            "65536",
            "06443",
            "0x50",
            "1_000",
            "1e3",
            "+5",
            " 5",
            "99999999999999999999",
        ] {
            assert!(integer(text, 1, 65_535).is_err(), "{text}");
        }
    }
}
