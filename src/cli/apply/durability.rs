//! Checks that the standbys and the sources have applied what a file declares. The plan cannot tell, because it compares only the
//! writer's settings. Those already include an edit that has failed with `NOT_SETTLED`.

use std::collections::BTreeSet;

use super::file::File;
use super::plan::streams;
use crate::client::proto::{Stream, StreamSpec};
use crate::client::{BucketSettings, Client};
use crate::failure::Failure;
use crate::output;

/// Returns the streams for which a file has settings or consumers.
fn declared_streams(file: &File) -> BTreeSet<String> {
    let sections = &file.sections;
    let mut names = BTreeSet::new();
    names.extend(sections.streams.iter().flatten().map(|(name, _)| name.to_string()));
    names.extend(sections.consumers.iter().flatten().map(|(name, _)| name.to_string()));
    for (bucket, _) in sections.buckets.iter().flatten() {
        names.insert(BucketSettings::new().stream_spec(bucket.get_ref()).name);
    }
    names
}

/// Fails if a failover would undo a part of the file, or if a source has not confirmed its hold. Only warns if an operator or
/// a failover has lowered a level.
pub(super) async fn check(client: &Client, file: &File) -> Result<(), Failure> {
    let declared = declared_streams(file);
    for (name, stream) in streams(client).await? {
        let is_mirrored = stream.spec.as_ref().is_some_and(StreamSpec::is_mirrored);
        if !stream.written_in.is_empty() || !declared.contains(&name) {
            continue;
        }
        let checked = check_sources(client, &stream).await;
        checked.map_err(|failure| failure.context(format!("stream {name}")))?;
        if is_mirrored {
            let checked = check_stream(client, stream).await;
            checked.map_err(|failure| failure.context(format!("stream {name}")))?;
        }
    }
    Ok(())
}

/// Repeats the creation of a stream with sources, which changes nothing but waits for their holds.
async fn check_sources(client: &Client, stream: &Stream) -> Result<(), Failure> {
    let Some(spec) = stream
        .spec
        .as_ref()
        .filter(|spec| !spec.sources.is_empty() && !spec.sealed)
    else {
        return Ok(());
    };
    match client.create_stream(spec.clone()).await {
        // A user who may not add these sources has not added them with this file.
        Err(error) if !error.is_access_denied() => Err(error.into()),
        Ok(_) | Err(_) => Ok(()),
    }
}

async fn check_stream(client: &Client, stream: Stream) -> Result<(), Failure> {
    let (client, spec) = (client.meaning(&stream), stream.spec.unwrap_or_default());
    if !stream.durability_lowered {
        // An edit of only the level succeeds if the standby has everything.
        let paths = vec!["durability".to_owned()];
        client.update_stream(spec, paths, Some(stream.revision)).await?;
        return Ok(());
    }
    // A repeated creation waits for a pending raise, but not for a level that was lowered.
    let name = spec.name.clone();
    if client.create_stream(spec).await?.0.durability_lowered {
        output::warning(format!(
            "the durability of stream {name} is lowered until its standby has caught up"
        ));
    }
    Ok(())
}
