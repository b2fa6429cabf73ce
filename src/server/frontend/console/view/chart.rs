//! Draws series as SVG. The drawings stretch to their containers, so their labels are HTML.

use std::fmt::Write as _;

use maud::{Html, html};

use super::format;
use crate::service::{HISTORY, Series, Timeline};

const WIDTH: f32 = 600.0;
const HEIGHT: f32 = 100.0;
/// A chart covers at least this many seconds. It grows with the history.
const SPAN_MIN: f32 = 60.0;
/// Samples that are further apart than this many seconds have a period without viewers between them.
const GAP_SECONDS: f32 = 10.0;
const SPARKLINE_SAMPLES: usize = 30;
/// A displayed rate is the mean of this many samples, so that it does not drop to zero between two large batches.
pub const RATE_SAMPLES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// Each value is the average rate since the previous sample.
    PerSecond,
    Messages,
}

/// Formats the current value of a rate, which is unknown until the second collection.
pub fn rate(timeline: &Timeline, series: &Series) -> String {
    if timeline.is_empty() {
        return format::NONE.to_owned();
    }
    let samples = timeline.ages().take(RATE_SAMPLES).count();
    format!("{}/s", format::compact(series.recent_sum(samples) / samples as f32))
}

/// Draws one or two named series over time.
pub fn chart(timeline: &Timeline, unit: Unit, lines: &[(&str, &Series)]) -> Html {
    let ages: Vec<f32> = timeline.ages().collect();
    let oldest = ages.last().copied().unwrap_or(0.0);
    let span = ((oldest / SPAN_MIN).floor() * SPAN_MIN).clamp(SPAN_MIN, HISTORY.as_secs_f32());
    // The first sample beyond the span is drawn too, so that the line reaches the edge.
    let ages = &ages[..ages.len().min(ages.partition_point(|age| *age <= span) + 1)];
    let values = lines
        .iter()
        .flat_map(|(_, series)| (0..ages.len()).map(|back| series.at(back)));
    let top = axis_top(values.fold(0.0, f32::max));
    let latest = |series: &Series| match unit {
        Unit::PerSecond => rate(timeline, series),
        Unit::Messages => format::optional(ages.first(), |_| format::compact(series.latest())),
    };
    html! {
        figure.chart {
            figcaption {
                @for (at, (name, series)) in lines.iter().enumerate() {
                    span class={ "legend series-" (at) } { (name) " " strong { (latest(series)) } }
                }
            }
            div.y-axis aria-hidden="true" {
                @for part in [1.0, 0.5, 0.0] { span { (format::compact(top * part)) } }
            }
            div.plot {
                svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" aria-hidden="true" {
                    @for (at, (_, series)) in lines.iter().enumerate().rev() {
                        g class={ "series-" (at) } { (line(&points(ages, series, unit, span, top))) }
                    }
                }
                @if ages.len() < 2 { p { "Collecting samples…" } }
            }
            div.x-axis aria-hidden="true" {
                @for part in [1.0, 0.5] { span { (format::duration((span * part) as u64 * 1_000_000)) " ago" } }
                span { "now" }
            }
        }
    }
}

/// Returns the coordinates of a series, from right to left.
fn points(ages: &[f32], series: &Series, unit: Unit, span: f32, top: f32) -> Vec<(f32, f32)> {
    let mut points = Vec::with_capacity(ages.len());
    for (back, age) in ages.iter().enumerate() {
        let point = |age: f32| (WIDTH * (1.0 - age / span), HEIGHT * (1.0 - series.at(back) / top));
        points.push(point(*age));
        let gap_start = ages.get(back + 1).filter(|earlier| **earlier - age > GAP_SECONDS);
        if let (Some(earlier), Unit::PerSecond) = (gap_start, unit) {
            points.push(point(*earlier));
        }
    }
    points
}

/// Draws the recent values of a series without axes.
pub fn sparkline(timeline: &Timeline, series: &Series) -> Html {
    let samples = timeline.ages().take(SPARKLINE_SAMPLES).count();
    let top = (0..samples).map(|back| series.at(back)).fold(0.0, f32::max);
    let point = |back: usize| {
        let x = WIDTH * (1.0 - back as f32 / (samples - 1) as f32);
        (x, HEIGHT * (1.0 - 0.9 * series.at(back) / top))
    };
    html! {
        svg.sparkline.series-0 viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" aria-hidden="true" {
            @if top > 0.0 && samples > 1 { (line(&(0..samples).map(point).collect::<Vec<_>>())) }
        }
    }
}

fn line(points: &[(f32, f32)]) -> Html {
    let [(right, _), .., (left, _)] = points else {
        return html! {};
    };
    let mut path = String::new();
    for (x, y) in points {
        // Writing to a string cannot fail.
        let _ = write!(path, "{x:.1},{y:.1} ");
    }
    html! {
        polygon points={ (path) (left.round()) "," (HEIGHT) " " (right.round()) "," (HEIGHT) } {}
        polyline points=(path) {}
    }
}

/// Returns a round number that is somewhat larger than `max`, and whose half is round too.
fn axis_top(max: f32) -> f32 {
    let wanted = (max * 1.05).max(2.0);
    let magnitude = 10_f32.powf(wanted.log10().floor());
    let mut steps = [1.0, 1.2, 1.6, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0]
        .into_iter()
        .map(|step| step * magnitude);
    steps.find(|top| *top >= wanted).unwrap_or(10.0 * magnitude)
}
