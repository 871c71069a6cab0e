//! Parses the value of `--at`, which names a generation.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use k3s_server_volumes::rules::restore::command::GenerationChoice;

pub(super) fn parse_choice(text: &str) -> Result<GenerationChoice, &'static str> {
    if let Ok(number) = text.parse() {
        return Ok(GenerationChoice::Number(number));
    }
    if let Some(id) = text.strip_prefix("id:") {
        let id = u32::from_str_radix(id, 16).or(Err("expected eight hexadecimal digits after id:"));
        return id.map(GenerationChoice::Id);
    }
    // `volume list` prints times to the minute, and such a time must select its generation.
    let civil = text.trim_end_matches(" UTC").parse::<DateTime>();
    let civil = civil.and_then(|time| TimeZone::UTC.to_timestamp(time));
    let time = text.parse::<Timestamp>().or(civil).map(|time| time.as_second());
    let expected = "expected a generation's number, or a time such as \"2026-03-01 14:00\"";
    time.map(|time| GenerationChoice::NotAfter(if time % 60 == 0 { time + 59 } else { time }))
        .or(Err(expected))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_as_the_list_prints_it_selects_the_whole_minute() {
        let minute = "2026-03-01T14:00:00Z".parse::<Timestamp>().unwrap().as_second();
        for (text, expected) in [
            ("id:0000abcd", GenerationChoice::Id(0xabcd)),
            ("3", GenerationChoice::Number(3)),
            ("2026-03-01 14:00", GenerationChoice::NotAfter(minute + 59)),
            ("2026-03-01 14:00 UTC", GenerationChoice::NotAfter(minute + 59)),
            ("2026-03-01T15:00:10+01:00", GenerationChoice::NotAfter(minute + 10)),
        ] {
            assert_eq!(parse_choice(text), Ok(expected), "{text}");
        }
        assert!(parse_choice("yesterday").is_err());
    }
}
