//! Encodes a `Fetch` response without copying its records.
//!
//! The response is encoded without records, and is then cut at the empty field of each partition.

use std::collections::HashMap;

use bytes::{BufMut, Bytes};
use kafka_protocol::messages::FetchResponse;
use kafka_protocol::protocol::Encodable;

use crate::error::Result;
use crate::fetch_records::Records;
use crate::frame::{Header, Response};
use crate::records::put_unsigned;

/// From this version, lengths are varints, and each structure ends with a count of tagged fields.
const FIRST_FLEXIBLE_VERSION: i16 = 12;
/// Size of the length that precedes a response.
const LENGTH_BYTES: usize = 4;

/// `records` is indexed by the positions of a topic and of its partition. The response must have no tagged fields.
pub fn encode(
    header: &Header,
    response: &FetchResponse,
    mut records: HashMap<(usize, usize), Records>,
) -> Result<Response> {
    let is_flexible = header.version >= FIRST_FLEXIBLE_VERSION;
    let (empty_field_bytes, tags_bytes) = if is_flexible { (1, 1) } else { (4, 0) };
    let failed = |error| header.encoding_error(error);
    // Records with the distance from the end of their field to the end of the response, in reverse order.
    let (mut fields, mut after_topic) = (Vec::new(), tags_bytes);
    for (topic_at, topic) in response.responses.iter().enumerate().rev() {
        let mut after_partition = after_topic + tags_bytes;
        for (at, partition) in topic.partitions.iter().enumerate().rev() {
            let records = records.remove(&(topic_at, at));
            fields.extend(records.map(|records| (records, after_partition + tags_bytes)));
            after_partition += partition.compute_size(header.version).map_err(failed)?;
        }
        after_topic += topic.compute_size(header.version).map_err(failed)?;
    }
    let mut rest = Bytes::from(header.respond(response)?.parts.concat()).split_off(LENGTH_BYTES);
    let mut parts = Vec::with_capacity(2 * fields.len() + 2);
    for (records, after) in fields.into_iter().rev() {
        let field = rest.split_to(rest.len() - after);
        let mut head = field[..field.len() - empty_field_bytes].to_vec();
        if is_flexible {
            put_unsigned(&mut head, records.bytes() as u64 + 1);
        } else {
            head.put_u32(records.bytes() as u32);
        }
        parts.push(head.into());
        parts.extend(records.into_parts());
    }
    parts.push(rest);
    let length = parts.iter().map(Bytes::len).sum::<usize>() as u32;
    parts.insert(0, Bytes::copy_from_slice(&length.to_be_bytes()));
    Ok(Response {
        parts,
        memory: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::fetch_response::{FetchableTopicResponse, PartitionData};
    use kafka_protocol::messages::{ApiKey, TopicName};

    use super::*;

    #[test]
    fn parts_equal_the_plain_encoding_and_share_the_records() {
        let records = Bytes::from(vec![7; 20_000]);
        let topic = |name: &'static str, sizes: &[usize]| {
            let partition = |size: &usize| PartitionData::default().with_records(Some(records.slice(..*size)));
            FetchableTopicResponse::default()
                .with_topic(TopicName(name.into()))
                .with_partitions(sizes.iter().map(partition).collect())
        };
        let topics = vec![
            topic("a", &[126, 0, 20_000]),
            topic("none", &[]),
            topic("last", &[0, 127]),
        ];
        let response = FetchResponse::default().with_responses(topics);
        for version in (0..20).filter(|version| crate::api::supported(ApiKey::Fetch as i16, *version).is_ok()) {
            let header = Header {
                key: ApiKey::Fetch,
                version,
                correlation_id: 1,
                client_id: "".into(),
            };
            let (mut empty, mut taken) = (response.clone(), HashMap::<_, Records>::new());
            for (topic_at, topic) in empty.responses.iter_mut().enumerate() {
                for (at, partition) in topic.partitions.iter_mut().enumerate() {
                    let records = partition.records.take_if(|records| !records.is_empty());
                    taken.entry((topic_at, at)).or_default().extend(records);
                }
            }
            let parts = encode(&header, &empty, taken).expect("it is valid").parts;
            let plain = header.respond(&response).expect("it is valid").parts;
            assert_eq!(parts.concat(), plain.concat(), "version {version}");
            assert_eq!(parts.iter().filter(|part| part.as_ptr() == records.as_ptr()).count(), 3);
        }
    }
}
