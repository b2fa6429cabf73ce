//! Publishes and reads over Kafka's protocol. The model needs acks of single messages, so consuming stays native.

use anyhow::Result;
use mainstem::client::{Message, StoredMessage};
use mainstem::model::{ShardMap, Slot};

use super::case::Case;
use super::deployment::Route;
use crate::harness::kafka::{Connection, record, text};

const SUBJECT: &str = "Mainstem-Subject";

async fn connect(route: &Route) -> Result<Connection> {
    let connection = Connection::open(&route.kafka[0]).await?;
    Ok(match route.ca.as_ref().zip(route.key.as_ref()) {
        Some((ca, key)) => connection.secure(ca, key.expose()).await?,
        None => connection,
    })
}

/// Each message has its own idempotent producer, which takes the place of its ID.
pub async fn publish(case: Case, route: &Route, message: &Message) -> Result<Option<u64>> {
    let producer = xxhash_rust::xxh3::xxh3_64(message.message_id.as_ref().unwrap().as_bytes()) >> 1;
    let mut record = record(producer as i64, 0, message.payload.clone());
    record
        .headers
        .insert(text(SUBJECT), Some(message.subject.clone().into()));
    record.headers.extend(
        message
            .headers
            .iter()
            .map(|(name, value)| (text(name), Some(value.clone()))),
    );
    let shard = ShardMap::even(case.shard_count() as u32)?.shard(Slot::of(message.subject.as_bytes()));
    let mut connection = connect(route).await?;
    connection.produce(case.stream(), shard as i32, &[record]).await?;
    Ok(Some(connection.ack().await? as u64 + 1))
}

pub async fn read(case: Case, route: &Route) -> Result<Vec<StoredMessage>> {
    let (mut connection, mut messages) = (connect(route).await?, Vec::new());
    for shard in 0..case.shard_count() as u32 {
        for record in connection.read_all(case.stream(), shard as i32).await? {
            let subject = match record.headers.get(SUBJECT.as_bytes()) {
                Some(subject) => str::from_utf8(subject.as_ref().unwrap())?.to_owned(),
                None => format!("{}.{}", case.subject_prefix(), str::from_utf8(&record.key.unwrap())?),
            };
            messages.push(StoredMessage {
                shard,
                sequence: record.offset as u64 + 1,
                subject,
                payload: record.value.unwrap(),
                ..StoredMessage::default()
            });
        }
    }
    Ok(messages)
}
