//! Streams that are created, deleted and created again under the same name in `eu`. A region policy mirrors them in `us`.

use std::collections::BTreeSet;

use mainstem_core::wire::v1;

use super::api::{Api, CallError, Region, if_found};
use super::checks::{DURABILITY, EQUAL_COPIES, read_with};
use super::clients::Batch;
use super::history::Token;
use super::{operator, protection, rescue};
use crate::env::host;
use crate::invariants::{Verdict, violation};

const DELETION: &str = "a deleted stream stays deleted";
const POLICY: &str = "a policy mirrors every matching stream, and deletes nothing";
const NAMES: [&str; 2] = ["temp-a", "temp-b"];

/// One of the successive streams that have the same name.
#[derive(Clone)]
pub struct Incarnation {
    name: &'static str,
    id: String,
    acked: BTreeSet<Token>,
    /// The messages that its mirror held before the deletion.
    mirrored: BTreeSet<Token>,
    is_deleted: bool,
}

pub async fn protect(api: &Api) -> Result<(), CallError> {
    let request = v1::ProtectRegionRequest {
        cluster: Region::Eu.to_string(),
        patterns: vec!["temp-*".to_owned(), protection::PATTERN.to_owned()],
        ..v1::ProtectRegionRequest::default()
    };
    api.protect_region(Region::Us, request).await.map(drop)
}

/// Creates, writes and deletes the streams until the history is quiet.
pub async fn run(api: Api) {
    while !api.is_quiet() {
        let name = NAMES[api.random(NAMES.len() as u64) as usize];
        let live = (api.history().incarnations.iter()).rposition(|stream| stream.name == name && !stream.is_deleted);
        match live {
            None => {
                if let Some(index) = create(&api, name).await {
                    publish(&api, index).await;
                }
            }
            Some(index) if api.random(2) == 0 => publish(&api, index).await,
            Some(index) => retire(&api, index).await,
        }
        api.pause(3_000).await;
    }
}

/// Repeats a command until it succeeds, so that no outcome stays unknown. The phase's timeout bounds the wait.
pub async fn persist<T, F: Future<Output = Result<T, CallError>>>(api: &Api, command: impl Fn() -> F) -> T {
    loop {
        match command().await {
            Ok(response) => return response,
            Err(error) => api.note(format!("a command is retried: {error}")),
        }
        api.pause(1_500).await;
    }
}

/// Creates a stream and returns its index. Returns `None` if the name belongs to a stream that was deleted.
async fn create(api: &Api, name: &'static str) -> Option<usize> {
    let request = v1::CreateStreamRequest {
        spec: Some(operator::spec(api, name)),
        request_id: format!("create-{}", host::now()),
    };
    let created = persist(api, || api.create_stream(Region::Eu, request.clone())).await;
    let id = created.stream.unwrap_or_default().stream_id;
    api.note(format!("{name} is created as {id}"));
    if api.history().incarnations.iter().any(|stream| stream.id == id) {
        if !api.scenario.rescue {
            api.history()
                .fail(DELETION, format!("creating {name} returned the deleted stream {id}"));
        }
        persist(api, || delete(api, Region::Eu, name, &id, 0)).await;
        return None;
    }
    let mut history = api.history();
    history.count("streams created", 1);
    history.incarnations.push(Incarnation {
        name,
        id,
        acked: BTreeSet::new(),
        mirrored: BTreeSet::new(),
        is_deleted: false,
    });
    Some(history.incarnations.len() - 1)
}

async fn publish(api: &Api, index: usize) {
    let Incarnation { name, id, .. } = api.history().incarnations[index].clone();
    let batch = Batch::new(api, name, vec![format!("{name}.new"); 2], false);
    let Ok(response) = api.publish(Region::Eu, batch.request).await else {
        return;
    };
    api.note(format!("{name} {} stored {:?}", response.stream_id, batch.tokens));
    let mut history = api.history();
    if response.stream_id == id {
        history.incarnations[index].acked.extend(batch.tokens);
    } else if !api.scenario.rescue {
        history.fail(
            DELETION,
            format!("{name} {} acknowledged a publish", response.stream_id),
        );
    }
}

/// Records what the stream's mirror holds, and deletes the stream, with or without a grace period.
async fn retire(api: &Api, index: usize) {
    let Incarnation { name, id, acked, .. } = api.history().incarnations[index].clone();
    let mirrored = tokens(api, Region::Us, name).await.unwrap_or_default();
    let grace_us = [0, 2_000_000, 3_600_000_000][api.random(3) as usize];
    persist(api, || delete(api, Region::Eu, name, &id, grace_us)).await;
    api.note(format!("{name} {id} is deleted with a grace period of {grace_us} us"));
    api.count("streams deleted");
    let stream = &mut api.history().incarnations[index];
    stream.mirrored = &mirrored & &acked;
    stream.is_deleted = true;
}

pub async fn delete(api: &Api, region: Region, name: &str, id: &str, grace_us: u64) -> Result<(), CallError> {
    let request = v1::DeleteStreamRequest {
        name: name.to_owned(),
        stream_id: id.to_owned(),
        grace_us: Some(grace_us),
        ..v1::DeleteStreamRequest::default()
    };
    if_found(api.delete_stream(region, request).await).map(drop)
}

async fn tokens(api: &Api, region: Region, name: &str) -> Result<BTreeSet<Token>, CallError> {
    // A mirror in `us` may have outlived its origin, which a default read would ask.
    let consistency = match region {
        Region::Eu => v1::Consistency::Unspecified,
        Region::Us => v1::Consistency::Local,
    };
    Ok(read_with(api, region, name, consistency).await?.into_values().collect())
}

/// Returns the messages of the mirrors with this name that `us` has set aside.
async fn aside_tokens(api: &Api, name: &str) -> Result<BTreeSet<Token>, CallError> {
    let mut all = BTreeSet::new();
    for number in 1..u64::MAX {
        let aside = format!("{name}-aside-{number}");
        if id_of(api, Region::Us, &aside).await?.is_none() {
            break;
        }
        all.extend(tokens(api, Region::Us, &aside).await?);
    }
    Ok(all)
}

/// Returns the ID of the stream that has the name.
pub async fn id_of(api: &Api, region: Region, name: &str) -> Result<Option<String>, CallError> {
    let request = v1::GetStreamRequest {
        name: name.to_owned(),
        ..v1::GetStreamRequest::default()
    };
    let found = if_found(api.get_stream(region, request).await)?;
    Ok(found
        .and_then(|response| response.stream)
        .map(|stream| stream.stream_id))
}

/// Checks each stream and its mirror, oldest first. Removes the mirrors of streams that no longer exist, so that the
/// policy can mirror their successors.
pub async fn check(api: &Api) -> Verdict {
    let incarnations = api.history().incarnations.clone();
    for (index, stream) in incarnations.iter().enumerate() {
        let (name, id) = (stream.name, &stream.id);
        let exists = id_of(api, Region::Eu, name).await?.as_ref() == Some(id);
        if exists && !stream.is_deleted {
            check_live(api, stream, &incarnations).await?;
            continue;
        }
        if exists {
            if api.scenario.rescue {
                // The rescue has lost the deletion, so the operator repeats it.
                delete(api, Region::Eu, name, id, 0).await?;
            }
            return Err(violation(DELETION, format!("{name} {id} exists")));
        }
        let exported: BTreeSet<Token> = api
            .history()
            .exported
            .iter()
            .flat_map(|shard| shard.values())
            .copied()
            .collect();
        if !stream.is_deleted && (!api.scenario.rescue || !stream.acked.is_subset(&exported)) {
            let what = format!("{name} {id} with {:?} is neither listed nor quarantined", stream.acked);
            return Err(violation(DURABILITY, what));
        }
        let is_mirrored = id_of(api, Region::Us, name).await?.as_ref() == Some(id);
        let mirrored = if is_mirrored {
            tokens(api, Region::Us, name).await?
        } else if api.scenario.shared && !stream.mirrored.is_empty() {
            aside_tokens(api, name).await?
        } else {
            BTreeSet::new()
        };
        if !stream.mirrored.is_subset(&mirrored) {
            return Err(violation(
                POLICY,
                format!("the mirror of {name} {id} lost {:?}", stream.mirrored),
            ));
        }
        if is_mirrored {
            api.history().incarnations[index].mirrored.clear();
            delete(api, Region::Us, name, id, 0).await?;
        }
    }
    Ok(())
}

async fn check_live(api: &Api, stream: &Incarnation, all: &[Incarnation]) -> Verdict {
    let (name, id) = (stream.name, &stream.id);
    if api.scenario.rescue {
        rescue::confirm_settings(api, name).await?;
    }
    let stored = tokens(api, Region::Eu, name).await?;
    if !stream.acked.is_subset(&stored) {
        let what = format!("{name} {id} acknowledged {:?}, but has {stored:?}", stream.acked);
        return Err(violation(DURABILITY, what));
    }
    if let Some(other) = all
        .iter()
        .find(|other| other.id != *id && !other.acked.is_disjoint(&stored))
    {
        return Err(violation(DELETION, format!("{name} {id} has messages of {}", other.id)));
    }
    let mirror = id_of(api, Region::Us, name).await?;
    if mirror.as_ref() != Some(id) {
        return Err(violation(POLICY, format!("the mirror of {name} {id} is {mirror:?}")));
    }
    let mirrored = tokens(api, Region::Us, name).await?;
    if mirrored != stored {
        let what = format!("{name} has {stored:?}, but its mirror has {mirrored:?}");
        return Err(violation(EQUAL_COPIES, what));
    }
    Ok(())
}
