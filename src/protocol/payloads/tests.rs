#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use prost::Message as _;
use prost::encoding::bytes;
use prost_reflect::DescriptorPool;
use serde_json::Value;

use super::{DescriptorSet, MessageType, PAYLOAD_BYTES_MAX, to_json};

/// Returns one of the types that come with protobuf.
fn well_known(name: &str) -> Result<MessageType, String> {
    DescriptorSet::decode(&DescriptorPool::global().encode_to_vec())?.message_type(name)
}

fn field(number: u32, content: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    bytes::encode(number, &content.to_vec(), &mut encoded);
    encoded
}

#[test]
fn fields_are_shown_by_number() {
    let payload = [
        &field(1, b"p13")[..],
        &field(2, &[&field(1, b"<\"\n")[..], b"\x10\x05"].concat()),
        b"\x18\x01\x18\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
        &[&[0x21][..], &12.5f64.to_le_bytes()].concat(),
        &[&[0x2d][..], &0.1f32.to_le_bytes()].concat(),
        b"\x35\x07\0\0\0",
        &field(10, b"\xff\x1b"),
    ];
    assert_eq!(
        to_json(&payload.concat(), None).unwrap(),
        r#"{"1":"p13","2":{"1":"<\"\n","2":5},"3":[1,-1],"4":12.5,"5":0.1,"6":7,"10":"0xff1b"}"#
    );
}

#[test]
fn other_payloads_are_not_decoded() {
    let too_large = field(1, &vec![0; PAYLOAD_BYTES_MAX]);
    let known = well_known("google.protobuf.Duration").unwrap();
    for payload in [
        &b"hi"[..],
        b"{\"a\": 1}",
        b"\nline",
        b"\x89PNG\r\n\x1a\n",
        b"\0\0",
        &too_large,
    ] {
        assert_eq!((to_json(payload, None), to_json(payload, Some(&known))), (None, None));
    }
}

#[test]
fn a_type_adds_names_and_hides_no_field() {
    let known = well_known("google.protobuf.EnumValue").unwrap();
    let shown = |payload: &[u8]| to_json(payload, Some(&known)).unwrap();
    assert_eq!(shown(b"\x0a\x01a\x10\x02"), r#"{"name":"a","number":2}"#);
    assert_eq!(shown(b"\x0a\x01a\x48\x02"), r#"{"name":"a","9":2}"#);
    assert_eq!(shown(b"\x08\x01"), r#"{"1":1}"#);
    assert_eq!((shown(b""), to_json(b"", None)), ("{}".to_owned(), None));
    let with_unknown_any = [field(1, b"a"), field(3, &field(2, &field(1, b"x/Unknown")))].concat();
    assert_eq!(shown(&with_unknown_any), r#"{"name":"a","3":{"2":{"1":"x/Unknown"}}}"#);
    assert!(
        well_known("EnumValue")
            .unwrap_err()
            .contains("google.protobuf.EnumValue")
    );
}

#[test]
fn nesting_is_limited() {
    let mut any = prost_types::Any::default();
    for _ in 0..3_000 {
        (any.value, any.type_url) = (
            any.encode_to_vec(),
            "type.googleapis.com/google.protobuf.Any".to_owned(),
        );
    }
    let shown = to_json(&any.encode_to_vec(), Some(&well_known("google.protobuf.Any").unwrap())).unwrap();
    assert_eq!(shown.matches('{').count(), 32);
}

proptest! {
    #[test]
    fn the_result_is_always_json(parts in prop::collection::vec((1..5u32, prop::collection::vec(0..40u8, 0..9)), 0..5)) {
        let known = well_known("google.protobuf.Type").unwrap();
        let payload = Vec::from_iter(parts.iter().flat_map(|(number, content)| field(*number, content)));
        for end in 0..=payload.len() {
            for json in [None, Some(&known)].into_iter().filter_map(|known| to_json(&payload[..end], known)) {
                prop_assert!(serde_json::from_str::<Value>(&json).is_ok_and(|value| value.is_object()), "{json}");
            }
        }
    }
}
