//! Opens the input of `mainstem pub`, and decides how to split it into records.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, IsTerminal as _};
use std::path::Path;

use super::{PubArgs, RecordSeparator};
use crate::failure::Failure;
use crate::input::Separator;
use crate::input::encoding::{self, Input};
use crate::output;

/// The number of bytes at the start of the input that are inspected.
const SAMPLE_BYTES: usize = 4_096;

/// Whether the input starts with a JSON object or array that continues on the next line.
fn is_multiline_json(sample: &[u8]) -> bool {
    let sample = sample
        .strip_prefix(b"\xef\xbb\xbf")
        .unwrap_or(sample)
        .trim_ascii_start();
    let Some(end) = sample.iter().position(|byte| *byte == b'\n') else {
        return false;
    };
    let parse = serde_json::from_slice::<serde::de::IgnoredAny>(&sample[..end]);
    matches!(sample, [b'{' | b'[', ..]) && parse.is_err_and(|error| error.is_eof())
}

impl PubArgs {
    /// Opens the input. Also returns its size, if known.
    pub(super) fn input(&self) -> Result<(Input, Option<u64>), Failure> {
        match self.file.as_deref() {
            Some(path) if path != Path::new("-") => {
                let file =
                    File::open(path).map_err(|e| Failure::usage(format!("cannot read {}: {e}", path.display())))?;
                let size = file.metadata().ok().filter(|m| m.is_file()).map(|m| m.len());
                Ok((Box::new(BufReader::with_capacity(1 << 20, file)), size))
            }
            Some(_) | None => {
                if io::stdin().is_terminal() && !self.quiet {
                    output::status("each line is a message; press Ctrl-D to finish");
                }
                Ok((Box::new(BufReader::with_capacity(1 << 16, io::stdin())), None))
            }
        }
    }

    /// Checks that the input can be split, and returns it with its record separator.
    pub(super) fn separated(&self, mut input: Input) -> Result<(Input, Separator), Failure> {
        if self.jsonl {
            return Ok((encoding::to_utf8(input)?, Separator::AnyLine));
        }
        if let Some(bytes) = &self.delimiter {
            return Ok((input, Separator::Bytes(bytes.clone())));
        }
        let sample = input.fill_buf()?;
        let sample = &sample[..sample.len().min(SAMPLE_BYTES)];
        let (is_binary, is_document) = (sample.contains(&0), is_multiline_json(sample));
        // The byte order mark belongs to the file, not to its first message.
        let (encoding, input) = encoding::strip_mark(input)?;
        if encoding != encoding_rs::UTF_8 {
            let why = "the input is UTF-16, which cannot be split into lines by bytes";
            return Err(Failure::usage(why).hint(
                "convert it with `iconv -f UTF-16 -t UTF-8`, or pass --delimiter '' to publish it unchanged as one \
                 message",
            ));
        }
        if is_binary {
            let why = "the input is binary (it contains NUL bytes), so splitting it into lines would corrupt it";
            return Err(Failure::usage(why).hint(
                "decompress compressed text first, and convert UTF-16 with `iconv`; --delimiter '' publishes it as one \
                 message, and --delimiter '\\n' or '\\0' splits it at that byte",
            ));
        }
        if is_document && self.record_separator == RecordSeparator::Newline {
            let why = "the input is a JSON document of several lines, so splitting it into lines would corrupt it";
            return Err(Failure::usage(why).hint(
                "--delimiter '' publishes it as one message, `jq -c` prints one document per line, and \
                 --delimiter '\\n' splits it anyway",
            ));
        }
        Ok(match self.record_separator {
            RecordSeparator::Newline => (input, Separator::Line),
            RecordSeparator::BlankLine => (input, Separator::BlankLine),
        })
    }
}
