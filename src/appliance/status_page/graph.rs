//! Draws a card's history as two small bar graphs. Each draws dark bars in front of light ones, so
//! that they can be distinguished without colour, and has a caption with the figures.

use maud::{Html, html};

use crate::conditions::{CardUsage, UsageGraph};
use k3s_server_base::formatting::{micros, size};

/// The height of a graph in SVG units. The width is the number of bars.
const HEIGHT: u64 = 100;

/// The minimum bar height, which distinguishes a measured zero from a missing measurement.
const LOWEST: u64 = 2;

/// The lower end of the fsync scale, in microseconds. The scale is logarithmic and the same for all
/// cards.
const FASTEST: f64 = 100.0;
const SLOWEST: f64 = 10_000_000.0;

fn fsync_height(micros: u64) -> u64 {
    #[allow(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a fraction between 0 and 1, multiplied by 100"
    )]
    let height = {
        let share = (micros as f64 / FASTEST).log(SLOWEST / FASTEST);
        (share.clamp(0.0, 1.0) * HEIGHT as f64).round() as u64
    };
    height
}

/// Builds an SVG path with one vertical stroke for each bar that has a height.
fn strokes(bars: &[CardUsage], height: impl Fn(&CardUsage) -> Option<u64>) -> String {
    let stroke = |(at, bar)| Some(format!("M{at}.5 {HEIGHT}v-{}", height(bar)?.max(LOWEST)));
    bars.iter().enumerate().filter_map(stroke).collect()
}

fn drawing(graph: &UsageGraph, top: &str, light: &str, dark: &str) -> Html {
    html! {
        div.plot {
            svg viewBox={ "0 0 " (graph.bars.len()) " " (HEIGHT) } preserveAspectRatio="none"
                aria-hidden="true" {
                path.light d=(light) {}
                path.dark d=(dark) {}
            }
            span.top { (top) }
        }
        div.axis { span { (graph.hours) " h ago" } span { "now" } }
    }
}

/// Renders the graph of WAL fsync latencies.
pub(super) fn fsyncs(graph: &UsageGraph) -> Html {
    let all = CardUsage::sum(&graph.bars);
    let of = |time: fn(&CardUsage) -> u64| {
        strokes(&graph.bars, |bar| (0 < bar.fsyncs).then(|| fsync_height(time(bar))))
    };
    html! {
        figure {
            figcaption {
                span.what { "fsync latency" }
                @if all.fsyncs == 0 {
                    span { "no fsyncs in this period" }
                } @else {
                    span.key.dark { "average " b { (micros(all.average_micros())) } }
                    span.key.light { "slowest " b { (micros(all.slowest_micros)) } }
                }
            }
            (drawing(graph, "up to 10 s, logarithmic", &of(|bar| bar.slowest_micros), &of(CardUsage::average_micros)))
        }
    }
}

/// Renders the graph of bytes written. `has_rest` is true if the kernel reports the writes to the
/// whole card.
pub(super) fn bytes(graph: &UsageGraph, has_rest: bool) -> Html {
    let all = CardUsage::sum(&graph.bars);
    let total =
        |bar: &CardUsage| bar.datastore_bytes_per_day().saturating_add(bar.other_bytes_per_day());
    let top = graph.bars.iter().map(total).max().unwrap_or(0).max(1 << 20);
    let of = |per_day: fn(&CardUsage) -> u64| {
        strokes(&graph.bars, |bar| (0 < bar.millis).then(|| per_day(bar) / (top / HEIGHT)))
    };
    html! {
        figure {
            figcaption {
                span.what { "Bytes written per day, at this rate" }
                @if all.millis == 0 {
                    span { "counted from 2 minutes after startup" }
                } @else {
                    span.key.dark { "datastore " b { (size(all.datastore_bytes_per_day())) } }
                    @if has_rest { span.key.light { "other writes " b { (size(all.other_bytes_per_day())) } } }
                }
            }
            (drawing(graph, &format!("up to {}", size(top)), &of(total), &of(CardUsage::datastore_bytes_per_day)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenfold_fsync_latency_adds_a_fifth_of_the_height() {
        let times = [0, 100, 1_000, 100_000, 10_000_000, u64::MAX];
        assert_eq!(times.map(fsync_height), [0, 0, 20, 60, 100, 100]);
    }
}
