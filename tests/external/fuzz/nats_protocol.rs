//! Checks that the NATS parser never panics, makes progress, and needs only a bounded buffer.
#![no_main]

#[path = "../../../src/server/nats/protocol.rs"]
mod protocol;

use protocol::{CONTROL_LINE_MAX, parse};

const PAYLOAD_MAX: usize = 64;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let mut input = data;
    while let Ok(Some((operation, length))) = parse(input, PAYLOAD_MAX) {
        assert_eq!(parse(&input[..length], PAYLOAD_MAX), Ok(Some((operation, length))));
        assert_eq!(parse(&input[..length - 1], PAYLOAD_MAX), Ok(None));
        input = &input[length..];
    }
    assert!(parse(input, PAYLOAD_MAX).is_err() || input.len() < CONTROL_LINE_MAX + PAYLOAD_MAX + 2);
});
