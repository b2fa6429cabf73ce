//! Opens a read session.

use std::sync::Arc;

use tokio::time::Instant;

use super::snapshot_end::SnapshotEnd;
use super::{Credit, End, Format, In, Out, Output, Session, position, resync};
use crate::base::reason;
use crate::broker::read::reader::ShardReader;
use crate::read::{ReadHandler, consistency_of, filters_of, read_permission, resolve_start, unverified_epoch};
use crate::resolver::check_bucket_keys;
use crate::wire::v1;
use crate::{Input, RequestContext, ServiceError};

pub(super) async fn open(
    handler: &Arc<ReadHandler>,
    context: RequestContext,
    input: &mut Input<v1::ReadSessionRequest>,
    output: &Output,
    format: Format,
) -> Result<Session, End> {
    let first = match tokio::time::timeout(crate::OPEN_TIMEOUT, input.message()).await {
        Ok(Ok(Some(frame))) => frame,
        Ok(Ok(None)) => return Err(End::Done),
        Ok(Err(error)) => return Err(error.into()),
        Err(_) => {
            return Err(ServiceError::new(
                reason::NO_OPEN,
                "timed out waiting for the session's first frame, `open`",
            )
            .into());
        }
    };
    let Some(In::Open(open)) = first.frame else {
        return Err(ServiceError::new(reason::NO_OPEN, "a session's first frame must be `open`").into());
    };
    context.hold(read_permission(&open.namespace, &open.stream, &open.filters)?)?;
    let filters = filters_of(&open.filters)?;
    let consistency = consistency_of(open.consistency)?;
    let mut retries = 0;
    let (stream, accesses, starts, is_chained) = loop {
        let stream = handler
            .resolver
            .stream_to_read(&open.namespace, &open.stream, open.consistency())
            .await?;
        check_bucket_keys(&stream, &open.filters)?;
        let mut accesses = handler
            .broker
            .shards_of(&stream, &open.shards)
            .map_err(ServiceError::from)?;
        let is_chained = handler.await_writer(&context, &stream, &accesses, consistency).await?;
        match resolve_start(&handler.broker, &stream, &mut accesses, open.start.clone(), consistency).await {
            Ok(starts) => break (stream, accesses, starts, is_chained),
            Err(error) => handler.resolver.refresh_view_or_fail(error, &mut retries).await?,
        }
    };
    let mut ends = Vec::new();
    for (access, next) in accesses.iter().zip(&starts) {
        ends.push(SnapshotEnd::find(&handler.broker, &stream, &open, access, *next).await?);
    }
    let mut readers: Vec<(u32, ShardReader)> = accesses
        .iter()
        .zip(starts.iter().zip(&ends))
        .map(|(access, (next, end))| {
            let reader = handler
                .broker
                .replicas()
                .reader(access, *next, filters.clone())
                .with_consistency(consistency);
            let mut reader = reader.with_unverified_epoch(unverified_epoch(open.start.as_ref(), access, *next));
            if let (Some(watch), Some(end)) = (&open.watch, end) {
                reader = reader.watching(&stream, access.place, end.sequence, watch.history);
            }
            reader = format.apply(reader);
            reader.hide_unconfirmed(&stream);
            if open.stop_at_tail {
                reader.stop_at_tail(&stream);
            }
            (access.place.index, reader.share_read_ahead(accesses.len()))
        })
        .collect();
    for (_, reader) in &mut readers {
        reader.check_tier().await.map_err(ServiceError::from)?;
    }
    let indexed = readers.iter_mut().map(|(shard, reader)| (*shard, reader));
    let reporting = crate::read::markers::report_missed_deletions(&stream, open.start.as_ref(), indexed);
    reporting.await.map_err(ServiceError::from)?;
    let credit = open.credit.unwrap_or_default();
    let mut session = Session {
        handler: handler.clone(),
        context,
        stream,
        consistency,
        is_chained,
        format,
        places: accesses.iter().map(|access| access.place).collect(),
        resync: resync::Resync::new(&open, &readers),
        readers,
        turn: 0,
        credit: Credit::new(credit),
        stop_at_tail: open.stop_at_tail,
        keep_open: open.keep_open,
        input_ended: false,
        last_sent: Instant::now(),
        ahead: None,
    };
    tracing::debug!(user = session.context.user(), "opened a read session");
    let readers = session.readers.iter();
    let opaque = ends.iter().flatten().filter_map(SnapshotEnd::epoch_entry);
    let opaque = opaque.chain(session.resync.entries());
    let opened = v1::ReadOpened {
        snapshot_end: ends.iter().flatten().map(SnapshotEnd::entry).chain(opaque).collect(),
        stream_id: session.stream.id.to_string(),
        epoch: session.stream.epoch.get(),
        positions: readers.map(|(shard, r)| position(*shard, r.next())).collect(),
        cursor: session.cursor(),
    };
    session.send_position(Out::Opened(opened), output).await?;
    Ok(session)
}
