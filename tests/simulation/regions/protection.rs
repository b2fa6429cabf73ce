//! A region failover during the faults, a stream that is created after it, and the failback. The calls are those of
//! `region failover` and `region failback`.

use mainstem_core::wire::v1;

use super::api::{Api, Region};
use super::checks::{eventually, find_writer};
use super::lifecycle::persist;
use super::operator::{copy_of, declare, promote};
use crate::invariants::{Verdict, violation};

const PROTECTED: &str = "protection follows the writer";
pub const PATTERN: &str = "app-*";
/// Created in `eu` before the failover.
const EARLY: &str = "app-early";
/// Created in `us` after the failover.
const LATE: &str = "app-late";

/// Makes `region` the writer of a stream that it mirrors. Moving a stream to `eu` is a failback.
async fn move_to(api: &Api, region: Region, stream: &'static str, force: bool) {
    let mut name = v1::QualifiedStreamName::default();
    (name.namespace, name.name) = ("default".to_owned(), stream.to_owned());
    let mut request = v1::RecordFailoverRequest {
        cluster: region.other().to_string(),
        ..Default::default()
    };
    request.streams.push(name);
    request.patterns.push(PATTERN.to_owned());
    request.failback = region == Region::Eu;
    while persist(api, || copy_of(api, region, stream)).await.role() != v1::MirrorRole::Writer {
        persist(api, || api.record_failover(region, request.clone())).await;
        promote(api, region, stream, force).await;
        api.pause(300).await;
    }
}

pub async fn fail_over(api: Api) {
    persist(&api, || declare(&api, Region::Eu, EARLY)).await;
    api.pause(8_000).await;
    move_to(&api, Region::Us, EARLY, api.scenario.forced && api.random(2) == 0).await;
    persist(&api, || declare(&api, Region::Us, LATE)).await;
}

pub async fn fail_back(api: Api) -> Verdict {
    eventually(|| check(&api, Region::Us)).await?;
    tokio::join!(
        move_to(&api, Region::Eu, EARLY, false),
        move_to(&api, Region::Eu, LATE, false)
    );
    api.count("region failbacks");
    eventually(|| check(&api, Region::Eu)).await
}

/// Checks that `writer` writes both streams, that the other region mirrors them, and that `writer` reports this.
async fn check(api: &Api, writer: Region) -> Verdict {
    let request = v1::GetProtectionRequest {
        cluster: writer.other().to_string(),
    };
    let listed = api.get_protection(writer, request).await?.streams;
    for stream in [EARLY, LATE] {
        let found = find_writer(api, stream).await.map_err(|error| error.to_string());
        let status = listed.iter().find(|status| status.name == stream);
        let is_reported = status.is_some_and(|status| status.mirrored && status.in_failover == (writer == Region::Us));
        if found != Ok(writer) || !is_reported {
            return Err(violation(
                PROTECTED,
                format!("the writer of {stream} is {found:?}, and {writer} reports {status:?}"),
            ));
        }
    }
    Ok(())
}
