//! The parser of the NATS client protocol. It allocates nothing, and depends on no other module so that it can be fuzzed
//! alone.

pub const CONTROL_LINE_MAX: usize = 4_096;
/// `CONNECT` can contain a token of 16 KiB.
const CONNECT_LINE_MAX: usize = CONTROL_LINE_MAX + 16_384;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation<'a> {
    Connect(&'a str),
    /// `reply` and `headers` are empty if the message has none.
    Publish {
        subject: &'a str,
        reply: &'a str,
        headers: &'a [u8],
        payload: &'a [u8],
    },
    Subscribe {
        filter: &'a str,
        queue: &'a str,
        sid: &'a str,
    },
    /// Ends a subscription once it has received `max` messages in total.
    Unsubscribe {
        sid: &'a str,
        max: u64,
    },
    Ping,
    Pong,
}

/// Invalid input. The texts are those of nats-server, because clients compare them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error("Unknown Protocol Operation")]
    UnknownOperation,
    #[error("Parser Error")]
    Malformed,
    #[error("maximum control line exceeded")]
    ControlLineTooLong,
    #[error("Maximum Payload Violation")]
    PayloadTooLarge,
}

/// Parses the first operation of `input`, and returns it with its length. Returns `None` if more input is needed.
pub fn parse(input: &[u8], payload_max: usize) -> Result<Option<(Operation<'_>, usize)>, ProtocolError> {
    let is_connect = input
        .first_chunk::<7>()
        .is_some_and(|verb| verb.eq_ignore_ascii_case(b"CONNECT"));
    let line_max = if is_connect { CONNECT_LINE_MAX } else { CONTROL_LINE_MAX };
    let Some(end) = memchr::memchr(b'\n', &input[..input.len().min(line_max)]) else {
        return if input.len() < line_max {
            Ok(None)
        } else {
            Err(ProtocolError::ControlLineTooLong)
        };
    };
    let line = str::from_utf8(&input[..end]).map_err(|_| ProtocolError::Malformed)?;
    let (verb, rest) = line.split_at(line.bytes().take_while(u8::is_ascii_alphabetic).count());
    let is = |name: &str| verb.eq_ignore_ascii_case(name);
    if is("CONNECT") {
        return Ok(Some((Operation::Connect(rest), end + 1)));
    }
    if rest.starts_with(|first: char| !first.is_ascii_whitespace()) {
        return Err(ProtocolError::UnknownOperation);
    }
    let (mut words, mut count) = ([""; 5], 0);
    for (slot, word) in words.iter_mut().zip(rest.split_ascii_whitespace()) {
        *slot = word;
        count += 1;
    }
    let publish = |subject, reply, header_size, size| {
        parse_body(
            input,
            end + 1,
            (subject, reply),
            (number(header_size)?, number(size)?),
            payload_max,
        )
    };
    let operation = match words[..count] {
        [subject, size] if is("PUB") => return publish(subject, "", "0", size),
        [subject, reply, size] if is("PUB") => return publish(subject, reply, "0", size),
        [subject, header_size, size] if is("HPUB") => return publish(subject, "", header_size, size),
        [subject, reply, header_size, size] if is("HPUB") => return publish(subject, reply, header_size, size),
        [filter, sid] if is("SUB") => Operation::Subscribe { filter, queue: "", sid },
        [filter, queue, sid] if is("SUB") => Operation::Subscribe { filter, queue, sid },
        [sid] if is("UNSUB") => Operation::Unsubscribe { sid, max: 0 },
        [sid, max] if is("UNSUB") => Operation::Unsubscribe { sid, max: number(max)? },
        _ if is("PING") => Operation::Ping,
        _ if is("PONG") => Operation::Pong,
        _ if ["PUB", "HPUB", "SUB", "UNSUB"].into_iter().any(is) => return Err(ProtocolError::Malformed),
        _ => return Err(ProtocolError::UnknownOperation),
    };
    Ok(Some((operation, end + 1)))
}

fn number(word: &str) -> Result<u64, ProtocolError> {
    word.parse().map_err(|_| ProtocolError::Malformed)
}

fn parse_body<'a>(
    input: &'a [u8],
    start: usize,
    (subject, reply): (&'a str, &'a str),
    (header_size, size): (u64, u64),
    payload_max: usize,
) -> Result<Option<(Operation<'a>, usize)>, ProtocolError> {
    if size > payload_max as u64 {
        return Err(ProtocolError::PayloadTooLarge);
    }
    if header_size > size {
        return Err(ProtocolError::Malformed);
    }
    let end = start + size as usize + 2;
    let Some(body) = input.get(start..end) else {
        return Ok(None);
    };
    let (headers, payload) = body
        .strip_suffix(b"\r\n")
        .ok_or(ProtocolError::Malformed)?
        .split_at(header_size as usize);
    // Some clients close their connection when they receive a malformed header block, so it must not be forwarded.
    if header_size > 0 && !(headers.starts_with(b"NATS/1.0") && headers.ends_with(b"\r\n\r\n")) {
        return Err(ProtocolError::Malformed);
    }
    Ok(Some((
        Operation::Publish {
            subject,
            reply,
            headers,
            payload,
        },
        end,
    )))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const PAYLOAD_MAX: usize = 256;

    #[test]
    fn oversized_input_is_rejected_before_its_body_arrives() {
        assert_eq!(
            parse(b"PUB a 257\r\n", PAYLOAD_MAX),
            Err(ProtocolError::PayloadTooLarge)
        );
        assert_eq!(parse(b"HPUB a 9 8\r\n", PAYLOAD_MAX), Err(ProtocolError::Malformed));
        assert_eq!(
            parse(&[b'P'; CONTROL_LINE_MAX], PAYLOAD_MAX),
            Err(ProtocolError::ControlLineTooLong)
        );
        let connect = |bytes: usize| format!("CONNECT {}\r\n", "x".repeat(bytes));
        assert!(matches!(parse(connect(17_000).as_bytes(), 0), Ok(Some(_))));
        assert_eq!(
            parse(connect(CONNECT_LINE_MAX).as_bytes(), 0),
            Err(ProtocolError::ControlLineTooLong)
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(33), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_publish_is_parsed_only_once_it_is_complete(
            subject in "[a-z.*>$é]{1,20}",
            reply in "[a-z._]{0,9}",
            space in "[ \t]{1,3}",
            headers in "(NATS/1\\.0\r\n([a-z]{1,5}: [a-z ]{0,5}\r\n){0,3}\r\n)?",
            payload in proptest::collection::vec(any::<u8>(), 0..100),
        ) {
            let (verb, header_size) = if headers.is_empty() { ("pub", String::new()) } else { ("HPUB", headers.len().to_string()) };
            let line = [verb, &subject, &reply, &header_size, &(headers.len() + payload.len()).to_string()].join(&space);
            let frame = [line.as_bytes(), b"\r\n", headers.as_bytes(), &payload, b"\r\n"].concat();
            for cut in 0..frame.len() {
                prop_assert_eq!(parse(&frame[..cut], PAYLOAD_MAX), Ok(None));
            }
            let expected = Operation::Publish { subject: &subject, reply: &reply, headers: headers.as_bytes(), payload: &payload };
            let twice = frame.repeat(2);
            prop_assert_eq!(parse(&twice, PAYLOAD_MAX), Ok(Some((expected, frame.len()))));
        }

        #[test]
        fn more_input_never_changes_a_result(input in "(H?PUB|(UN)?SUB|PING|CONNECT|x)( [a-z]| [0-9]| -?[0-9]{18,21}){0,5}\r?\n(.|\r\n){0,12}") {
            let input = input.as_bytes();
            let results = (0..input.len()).map(|cut| parse(&input[..cut], PAYLOAD_MAX));
            for result in results.skip_while(|result| *result == Ok(None)) {
                prop_assert_eq!(result, parse(input, PAYLOAD_MAX));
            }
        }
    }
}
