//! Alternates the same workload between two running servers that hold the same data.

use anyhow::Result;
use futures_util::future::BoxFuture;

use crate::lab::Lab;
use crate::load::settle;
use crate::report::number;

/// Performs one run, given its round number, and returns the rate.
pub type Measure<'a> = Box<dyn FnMut(usize) -> BoxFuture<'a, Result<f64>> + Send + 'a>;

/// Returns the rates of Mainstem and of nats-server in each round, alternating which runs first. A system that is
/// `None` is skipped.
pub async fn run_alternating<'a>(
    lab: &Lab,
    unit: &str,
    mainstem: Option<Measure<'a>>,
    nats: Option<Measure<'a>>,
) -> Result<[Vec<f64>; 2]> {
    let mut sides = [("mainstem", mainstem), ("nats-default", nats)];
    let mut rates = [Vec::new(), Vec::new()];
    for round in 0..lab.rounds {
        settle(lab.scratch()).await?;
        for place in 0..2 {
            let which = (round + place) % 2;
            let (name, Some(measure)) = &mut sides[which] else {
                continue;
            };
            let rate = measure(round).await?;
            eprintln!("  round {}: {name:<16} {:>12} {unit}", round + 1, number(rate));
            rates[which].push(rate);
        }
    }
    Ok(rates)
}
