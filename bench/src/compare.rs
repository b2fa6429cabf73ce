//! Runs one workload on several systems in alternating rounds, and turns the results into report rows.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use futures_util::future::BoxFuture;
use hdrhistogram::Histogram;

use crate::lab::{BASELINE, Lab, MAINSTEM};
use crate::load::settle;
use crate::report::{Baseline, Goal, Rows, number};

/// The result of one run.
#[derive(Default)]
pub struct RunResult {
    /// A rate or a median latency.
    pub value: f64,
    /// Further values in the same unit, such as other percentiles.
    pub extra: BTreeMap<&'static str, f64>,
    /// Further values in other units, such as fsyncs per message.
    pub metrics: BTreeMap<&'static str, f64>,
    /// CPU time of all server processes, in microseconds per message or request.
    pub cpu: Option<f64>,
    /// Conditions for the report.
    pub details: BTreeMap<String, String>,
}

impl RunResult {
    pub fn new(value: f64) -> Self {
        Self {
            value,
            ..Self::default()
        }
    }

    /// Converts latencies in microseconds to their median and the extra value `p99`, in milliseconds.
    pub fn from_latencies(micros: &Histogram<u64>) -> Self {
        let millis = |quantile| micros.value_at_quantile(quantile) as f64 / 1e3;
        Self {
            extra: BTreeMap::from([("p99", millis(0.99))]),
            ..Self::new(millis(0.5))
        }
    }

    pub fn with_metric(mut self, name: &'static str, value: f64) -> Self {
        self.metrics.insert(name, value);
        self
    }

    pub fn with_details(self, details: BTreeMap<String, String>) -> Self {
        Self { details, ..self }
    }

    /// Adds the servers' CPU time per operation, given readings from the start and the end of the measured interval.
    pub fn with_cpu(mut self, readings: Vec<Result<Duration>>, operations: u64) -> Result<Self> {
        let readings = readings.into_iter().collect::<Result<Vec<_>>>()?;
        let [before, after] = readings[..] else {
            bail!("the run ended during the warm-up; increase --seconds");
        };
        self.cpu = (operations > 0).then(|| (after - before).as_secs_f64() * 1e6 / operations as f64);
        Ok(self)
    }
}

/// Performs one run, given its round number.
type Run<'a> = Box<dyn FnMut(usize) -> BoxFuture<'a, Result<RunResult>> + Send + 'a>;

/// The systems that take part in a benchmark's rounds.
#[derive(Default)]
pub struct Rounds<'a> {
    systems: Vec<(String, Run<'a>)>,
}

impl<'a> Rounds<'a> {
    /// Adds a system. `run` receives the round number.
    pub fn add<F>(&mut self, system: &str, mut run: impl FnMut(usize) -> F + Send + 'a)
    where
        F: Future<Output = Result<RunResult>> + Send + 'a,
    {
        self.systems
            .push((system.to_owned(), Box::new(move |round| Box::pin(run(round)))));
    }

    /// Runs every system once per round, rotating the order between rounds.
    pub async fn run(mut self, lab: &Lab, unit: &'static str) -> Result<Outcome> {
        let mut runs = BTreeMap::<String, Vec<RunResult>>::new();
        let count = self.systems.len();
        for round in 0..lab.rounds {
            for place in 0..count {
                settle(lab.scratch()).await?;
                let (system, run) = &mut self.systems[(round + place) % count];
                let result = run(round).await?;
                let mut line = format!(
                    "  round {}: {system:<16} {:>12} {unit}",
                    round + 1,
                    number(result.value)
                );
                for (name, value) in &result.extra {
                    line += &format!(", {name} {} {unit}", number(*value));
                }
                for (name, value) in &result.metrics {
                    line += &format!(", {name} {}", number(*value));
                }
                if let Some(cpu) = result.cpu {
                    line += &format!(", server CPU {} {CPU_UNIT}", number(cpu));
                }
                eprintln!("{line}");
                runs.entry(system.clone()).or_default().push(result);
            }
        }
        Ok(Outcome { unit, runs })
    }
}

pub const CPU_UNIT: &str = "µs/op";

/// Each system's result in every round. A system that did not run has no values.
pub struct Outcome {
    unit: &'static str,
    runs: BTreeMap<String, Vec<RunResult>>,
}

impl Outcome {
    fn series(&self, system: &str, select: impl Fn(&RunResult) -> Option<f64>) -> Vec<f64> {
        self.runs.get(system).into_iter().flatten().filter_map(select).collect()
    }

    pub fn values(&self, system: &str) -> Vec<f64> {
        self.series(system, |run| Some(run.value))
    }

    pub fn metric(&self, system: &str, name: &str) -> Vec<f64> {
        self.series(system, |run| run.metrics.get(name).copied())
    }

    /// Returns whether the system ran.
    pub fn has(&self, system: &str) -> bool {
        self.runs.contains_key(system)
    }

    /// Adds a row with Mainstem's value, beside the value of the baseline binary if it ran.
    pub fn push_value(&self, rows: &mut Rows, row: &str, target: Option<Goal>) {
        let rounds = &self.values(BASELINE);
        let against = self.has(BASELINE).then_some(Baseline { name: BASELINE, rounds });
        rows.push(row, self.unit, &self.values(MAINSTEM), against, target, None);
    }

    /// Like [`push_value`](Self::push_value), for a metric. The row is named `ROW/METRIC`.
    pub fn push_metric(&self, rows: &mut Rows, row: &str, metric: &str, unit: &str, target: Option<Goal>) {
        self.push_metric_of(rows, row, metric, unit, [MAINSTEM, BASELINE]);
        if let Some(target) = target {
            rows.target(target, None);
        }
    }

    /// Adds `ROW/METRIC`, which compares a metric of two systems.
    pub fn push_metric_of(&self, rows: &mut Rows, row: &str, metric: &str, unit: &str, [system, peer]: [&str; 2]) {
        let rounds = &self.metric(peer, metric);
        let against = self.has(peer).then_some(Baseline { name: peer, rounds });
        rows.push(
            &format!("{row}/{metric}"),
            unit,
            &self.metric(system, metric),
            against,
            None,
            None,
        );
    }

    /// Adds the details of each system's last run to the conditions.
    pub fn push_details(&self, rows: &mut Rows) {
        for (system, runs) in &self.runs {
            for (name, value) in runs.last().into_iter().flat_map(|run| &run.details) {
                rows.condition(&format!("{system}.{name}"), value);
            }
        }
    }

    /// Adds a row that compares Mainstem's value with the value of `peer`.
    pub fn push(&self, rows: &mut Rows, row: &str, peer: &str, target: Option<Goal>, stretch: Option<Goal>) {
        let against = Baseline {
            name: peer,
            rounds: &self.values(peer),
        };
        rows.push(row, self.unit, &self.values(MAINSTEM), Some(against), target, stretch);
    }

    /// Like [`push`](Self::push), for the extra value `name`.
    pub fn push_extra(&self, rows: &mut Rows, row: &str, name: &str, peer: &str, target: Option<Goal>) {
        let [own, other] = [MAINSTEM, peer].map(|system| self.series(system, |run| run.extra.get(name).copied()));
        let against = Baseline {
            name: peer,
            rounds: &other,
        };
        rows.push(row, self.unit, &own, Some(against), target, None);
    }

    /// Adds `ROW/cpu`, which compares Mainstem's CPU time with that of `peer`.
    pub fn push_cpu(&self, rows: &mut Rows, row: &str, peer: &str) {
        self.push_cpu_of(rows, row, MAINSTEM, peer);
    }

    /// Like [`push_cpu`](Self::push_cpu), for any two systems.
    pub fn push_cpu_of(&self, rows: &mut Rows, row: &str, system: &str, peer: &str) {
        let [own, other] = [system, peer].map(|system| self.series(system, |run| run.cpu));
        let against = Baseline {
            name: peer,
            rounds: &other,
        };
        rows.push(
            &format!("{row}/cpu"),
            CPU_UNIT,
            &own,
            self.has(peer).then_some(against),
            None,
            None,
        );
    }

    /// Adds `ROW/baseline` and `ROW/baseline/cpu` if the baseline binary ran.
    pub fn push_baseline(&self, rows: &mut Rows, row: &str) {
        self.push_baseline_of(rows, row, MAINSTEM, BASELINE);
    }

    /// Like [`push_baseline`](Self::push_baseline), for benchmarks that run each binary under several names.
    pub fn push_baseline_of(&self, rows: &mut Rows, row: &str, system: &str, baseline: &str) {
        if self.has(baseline) {
            let row = format!("{row}/{BASELINE}");
            let against = Baseline {
                name: baseline,
                rounds: &self.values(baseline),
            };
            rows.push(&row, self.unit, &self.values(system), Some(against), None, None);
            self.push_cpu_of(rows, &row, system, baseline);
        }
    }
}
