//! Decodes a message without its schema. The encoding does not state the types, so they are guesses.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use prost::encoding::{WireType, decode_key, decode_varint};
use serde_json::Value;

use super::{DEPTH_MAX, as_text, is_text};

/// A fixed-size field is shown as a floating-point number if that has such a magnitude.
const USUAL_FLOATS: RangeInclusive<f64> = 1e-9..=1e15;

enum Field<'a> {
    Scalar(Value),
    Delimited(&'a [u8]),
}

/// Returns a JSON object with the field numbers as keys, unless the bytes are not a message.
pub(super) fn message(bytes: &[u8], depth: usize) -> Option<String> {
    let members = fields(bytes)?.into_iter().map(|(number, values)| {
        let values = Vec::from_iter(values.into_iter().map(|value| match value {
            Field::Scalar(value) => value.to_string(),
            Field::Delimited(bytes) => delimited(bytes, depth + 1),
        }));
        match &values[..] {
            [single] => format!("\"{number}\":{single}"),
            repeated => format!("\"{number}\":[{}]", repeated.join(",")),
        }
    });
    Some(format!("{{{}}}", Vec::from_iter(members).join(",")))
}

fn fields(mut input: &[u8]) -> Option<BTreeMap<u32, Vec<Field<'_>>>> {
    let mut fields = BTreeMap::<_, Vec<_>>::new();
    while !input.is_empty() {
        let (number, wire_type) = decode_key(&mut input).ok()?;
        let field = match wire_type {
            WireType::Varint => Field::Scalar(decode_varint(&mut input).ok()?.cast_signed().into()),
            WireType::SixtyFourBit => {
                let bits = u64::from_le_bytes(*input.split_off(..8)?.as_array()?);
                fixed(f64::from_bits(bits), bits)
            }
            WireType::ThirtyTwoBit => {
                let bits = u32::from_le_bytes(*input.split_off(..4)?.as_array()?);
                // Widening the binary value would add digits.
                fixed(f32::from_bits(bits).to_string().parse().ok()?, bits.into())
            }
            WireType::LengthDelimited => {
                let length = usize::try_from(decode_varint(&mut input).ok()?).ok()?;
                Field::Delimited(input.split_off(..length)?)
            }
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        fields.entry(number).or_default().push(field);
    }
    Some(fields)
}

fn fixed(float: f64, integer: u64) -> Field<'static> {
    let is_float = USUAL_FLOATS.contains(&float.abs());
    Field::Scalar(if is_float { float.into() } else { integer.into() })
}

/// Returns a nested message, a string, or else the bytes in hexadecimal.
fn delimited(bytes: &[u8], depth: usize) -> String {
    if depth < DEPTH_MAX
        && !is_text(bytes)
        && let Some(nested) = message(bytes, depth)
    {
        return nested;
    }
    match as_text(bytes) {
        Some(text) => Value::from(text).to_string(),
        None => {
            let digits = String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
            format!("\"0x{digits}\"")
        }
    }
}
