//! Draws the report's comparisons with NATS as an SVG bar chart.

use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::compare::CPU_UNIT;
use crate::report::{Row, number};

/// Row names and workload labels, from top to bottom.
const WORKLOADS: &[(&str, &str)] = &[
    ("r3-pub-128/nats-default", "Publish, 128 B"),
    ("r3-pub-1k/nats-default", "Publish, 1 KiB"),
    ("sync-200", "200 synchronous publishers"),
    ("workers-100/cpu", "100 streams with workers, CPU"),
    ("r3-kv/put", "Key-value put"),
    ("r3-kv/get", "Key-value get"),
    ("filter-1of1000", "Read 1 of 1,000 subjects, one node"),
    ("r3-pub-1k/nats-always", "Publish, 1 KiB"),
    ("r3-kv/put/nats-always", "Key-value put"),
    ("r3-kv/get/nats-always", "Key-value get"),
    ("r3-pub-one-p50", "Single publish, p50"),
    ("pub-one-p50", "Single publish, p50, one node"),
    ("r3-deliver/p50", "Publish to delivery, p50"),
];

const WIDTH: f64 = 900.0;
const PLOT_LEFT: f64 = 440.0;
const PLOT_WIDTH: f64 = 380.0;
const PLOT_TOP: f64 = 72.0;
const ROW_HEIGHT: f64 = 28.0;

struct Bar {
    workload: &'static str,
    peer: &'static str,
    colour: &'static str,
    /// Mainstem's speed relative to the peer. Latency and CPU ratios are inverted, so higher is always better.
    speedup: f64,
    quick: bool,
}

impl Bar {
    /// Returns `None` if the row has no usable ratio against NATS.
    fn new(row: &Row, workload: &'static str) -> Option<Self> {
        let (peer, colour) = match row.against.as_deref()? {
            "nats-default" => ("vs JetStream default", "#e69f00"),
            "nats-always" => ("vs JetStream with fsync", "#56a0d9"),
            _ => return None,
        };
        let ratio = row.ratio.filter(|ratio| ratio.is_normal() && *ratio > 0.0)?;
        Some(Self {
            workload,
            peer,
            colour,
            speedup: if row.unit == "ms" || row.unit == CPU_UNIT {
                ratio.recip()
            } else {
                ratio
            },
            quick: row.conditions.contains_key("quick"),
        })
    }
}

/// Reads the JSON report and writes its chart.
pub fn write(report: &Path, chart: &Path) -> Result<()> {
    let json = std::fs::read(report).with_context(|| format!("reading the report {}", report.display()))?;
    let rows: Vec<Row> = serde_json::from_slice(&json).with_context(|| format!("parsing {}", report.display()))?;
    let svg = render(&rows).with_context(|| format!("cannot chart {}", report.display()))?;
    std::fs::write(chart, svg).with_context(|| format!("writing {}", chart.display()))
}

fn render(rows: &[Row]) -> Result<String> {
    let bars: Vec<Bar> = WORKLOADS
        .iter()
        .filter_map(|(name, workload)| Bar::new(rows.iter().find(|row| row.name == *name)?, workload))
        .collect();
    ensure!(
        !bars.is_empty(),
        "the report has no ratio against nats-server in any of these rows: {}",
        WORKLOADS.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ")
    );
    // The axis spans whole powers of two. It starts below the lowest ratio, so that every bar is visible.
    let exponents = || bars.iter().map(|bar| bar.speedup.log2());
    let low = (exponents().fold(0.0, f64::min) - 0.5).floor();
    let high = exponents().fold(1.0, f64::max).ceil();
    let offset = |ratio: f64| (ratio.log2() - low) / (high - low) * PLOT_WIDTH;
    let bottom = PLOT_TOP + ROW_HEIGHT * bars.len() as f64;
    let height = bottom + 36.0;
    let mut title = "Speed of Mainstem relative to NATS JetStream".to_owned();
    if bars.iter().any(|bar| bar.quick) {
        title += " (smoke test, not for publication)";
    }

    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"
 role="img" font-family="Helvetica, Arial, sans-serif" font-size="13" fill="#1f2328">
<title>{title}</title>
<rect width="{WIDTH}" height="{height}" fill="white"/>
<text x="16" y="28" font-size="16" font-weight="bold">{title}</text>
<text x="16" y="50">Longer is better: latency and CPU ratios are inverted. Log scale. Three nodes unless stated.</text>
"##
    );
    let line = |ratio: f64, colour: &str| {
        let x = PLOT_LEFT + offset(ratio);
        format!(r#"<line x1="{x:.1}" y1="{PLOT_TOP}" x2="{x:.1}" y2="{bottom}" stroke="{colour}"/>"#)
    };
    for exponent in low as i32..=high as i32 {
        let ratio = f64::from(exponent).exp2();
        let (x, y) = (PLOT_LEFT + offset(ratio), bottom + 18.0);
        writeln!(svg, "{}", line(ratio, "#d8dee4"))?;
        writeln!(
            svg,
            r#"<text x="{x:.1}" y="{y}" font-size="11" text-anchor="middle">{ratio} ×</text>"#
        )?;
    }
    for (index, bar) in bars.iter().enumerate() {
        let Bar {
            workload, peer, colour, ..
        } = bar;
        let top = PLOT_TOP + ROW_HEIGHT * index as f64 + 5.0;
        let (y, right) = (top + 14.0, WIDTH - 16.0);
        let (length, ratio) = (offset(bar.speedup), number(bar.speedup));
        writeln!(
            svg,
            r#"<text x="16" y="{y}">{workload}</text>
<text x="270" y="{y}">{peer}</text>
<rect x="{PLOT_LEFT}" y="{top}" width="{length:.1}" height="18" fill="{colour}"/>
<text x="{right}" y="{y}" font-weight="bold" text-anchor="end">{ratio} ×</text>"#
        )?;
    }
    writeln!(svg, "{}\n</svg>", line(1.0, "black"))?;
    Ok(svg)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::report::{Baseline, Rows};

    /// Returns a row in which Mainstem's value is 4.
    fn row(name: &str, unit: &str, peer: &str, rounds: &[f64]) -> Row {
        let mut rows = Rows::new(name, 1, Default::default());
        rows.push(name, unit, &[4.0], Some(Baseline { name: peer, rounds }), None, None);
        rows.done().remove(0)
    }

    #[test]
    fn bars_use_a_log_scale_and_invert_latencies() {
        let rows = [
            row("r3-kv/put", "calls/s", "nats-default", &[1.0]),
            row("r3-pub-one-p50", "ms", "nats-always", &[2.0]),
        ];
        let svg = render(&rows).unwrap();
        // The axis runs from 0.25 to 4, so the line at 1 is in the middle.
        let expected = [
            "Key-value put",
            "vs JetStream default",
            r#"width="380.0""#,
            ">4.00 ×",
            "Single publish, p50",
            "vs JetStream with fsync",
            r#"width="95.0""#,
            ">0.50 ×",
            r#"<line x1="630.0""#,
        ];
        let mut rest = svg.as_str();
        for part in expected {
            rest = rest.split_once(part).unwrap_or_else(|| panic!("no {part} in {rest}")).1;
        }
    }

    #[test]
    fn report_without_ratios_is_an_error() {
        let rows = [
            row("r3-kv/put", "calls/s", "nats-default", &[]),
            row("other", "calls/s", "nats-default", &[1.0]),
        ];
        let error = render(&rows).unwrap_err().to_string();
        assert!(error.contains("no ratio against nats-server"), "{error}");
    }
}
