//! Both regions declare the same names, on a link that shares names.

use std::collections::BTreeSet;

use mainstem_core::wire::v1;

use super::api::{Api, CallError, Region};
use super::checks::eventually;
use super::lifecycle::{delete, id_of, persist};
use super::operator::{declare, probe};
use crate::invariants::{Verdict, violation};

const ONE_STREAM: &str = "concurrent declarations give one stream";
const REPORTED: &str = "health reports exactly the duplicate names";
const KNOWN_NAME: &str = "a name of an unreachable region is not created again";
const ROUTING: &str = "a publish reaches the declared stream";
/// The names that are declared while there are no faults.
const RACES: [&str; 3] = ["race-a", "race-b", "race-c"];

#[derive(Clone)]
pub struct Declaration {
    name: String,
    /// The stream ID that each region has returned.
    ids: [String; 2],
}

/// Declares a name in both regions, at most about one round trip apart. Returns whether that gave one stream.
async fn declare_in_both(api: &Api, name: &str) -> bool {
    let declare_in = |region: Region| async move {
        api.pause(50).await;
        persist(api, || declare(api, region, name)).await
    };
    let (eu, us) = tokio::join!(declare_in(Region::Eu), declare_in(Region::Us));
    api.note(format!("{name} is declared as {eu} in eu and {us} in us"));
    api.count("concurrent declarations");
    let is_one_stream = eu == us;
    api.history().declarations.push(Declaration {
        name: name.to_owned(),
        ids: [eu, us],
    });
    is_one_stream
}

/// Declares names during the faults, any of which can make a region unreachable.
pub async fn run(api: Api) {
    for name in ["both-a", "both-b", "both-c"] {
        api.pause(8_000).await;
        declare_in_both(&api, name).await;
    }
}

/// Checks declarations while the regions are connected.
pub async fn race(api: Api) -> Verdict {
    for name in RACES {
        if !declare_in_both(&api, name).await {
            return Err(violation(ONE_STREAM, format!("each region has created {name}")));
        }
    }
    Ok(())
}

/// Declares a known name and a new one. The caller has cut the link and restarted all nodes.
pub async fn check_partitioned(api: Api) -> Verdict {
    let (api, name) = (&api, RACES[RACES.len() - 1]);
    let in_eu = persist(api, || id_of(api, Region::Eu, name)).await;
    let other = if in_eu.is_some() { Region::Us } else { Region::Eu };
    let known = eventually(|| async {
        match declare(api, other, name).await {
            Err(error) if error.reason == "CLUSTER_UNREACHABLE" => Ok(()),
            result => Err(violation(
                KNOWN_NAME,
                format!("declaring {name} in {other} gave {result:?}"),
            )),
        }
    });
    tokio::join!(known, declare_in_both(api, "split")).0
}

/// Checks every declared name, and removes one stream of each duplicate as the health report advises.
pub async fn converge(api: Api) -> Verdict {
    let mut declarations = api.history().declarations.clone();
    eventually(|| check(&api, &declarations)).await?;
    declarations.retain(|declared| declared.ids[0] != declared.ids[1]);
    for Declaration { name, ids } in &mut declarations {
        api.count("duplicate names");
        let loser = Region::BOTH[api.random(2) as usize];
        let (name, id) = (name.as_str(), ids[loser as usize].clone());
        persist(&api, || delete(&api, loser, name, &id, 0)).await;
        ids[loser as usize] = ids[loser.other() as usize].clone();
    }
    eventually(|| check(&api, &declarations)).await
}

async fn problems(api: &Api, region: Region) -> Result<Vec<String>, CallError> {
    let report = api.get_report(region, v1::GetReportRequest::default()).await?;
    Ok(report.problems.into_iter().map(|problem| problem.text).collect())
}

async fn check(api: &Api, declarations: &[Declaration]) -> Verdict {
    let reports = [problems(api, Region::Eu).await?, problems(api, Region::Us).await?];
    for Declaration { name, ids } in declarations {
        let mut existing = BTreeSet::new();
        for region in Region::BOTH {
            existing.extend(id_of(api, region, name).await?);
        }
        if existing != BTreeSet::from(ids.clone()) {
            return Err(violation(
                ONE_STREAM,
                format!("{name} was declared as {ids:?}, but exists as {existing:?}"),
            ));
        }
        for (region, report) in Region::BOTH.into_iter().zip(&reports) {
            if report.iter().any(|text| text.contains(name.as_str())) != (existing.len() == 2) {
                return Err(violation(
                    REPORTED,
                    format!("{name} exists as {existing:?}, and {region} reports {report:?}"),
                ));
            }
            let stored_in = probe(api, region, name).await?;
            if stored_in != ids[region as usize] {
                return Err(violation(
                    ROUTING,
                    format!("{name} is {ids:?}, but {region} published to {stored_in}"),
                ));
            }
        }
    }
    Ok(())
}
