//! Opens the input of `mainstem pub`, and decides how to split it into records.

use std::fs::File;
use std::io::{self, BufReader, IsTerminal as _, Read as _};
use std::path::Path;

use super::{PubArgs, RecordSeparator};
use crate::cli::failure::Failure;
use crate::cli::input::Separator;
use crate::cli::input::encoding::{self, Encoding, Input};
use crate::cli::output;

impl PubArgs {
    /// The input, and its size if known.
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
                    output::status("each line is a message; end with ctrl-D");
                }
                Ok((Box::new(BufReader::with_capacity(1 << 16, io::stdin())), None))
            }
        }
    }

    /// The input in a form that can be split, and its separator.
    pub(super) fn separated(&self, input: Input) -> Result<(Input, Separator), Failure> {
        if self.jsonl {
            return Ok((encoding::json(input)?, Separator::AnyLine));
        }
        if let Some(bytes) = &self.delimiter {
            return Ok((input, Separator::Bytes(bytes.clone())));
        }
        let (encoding, mut input) = encoding::look_at_text(input)?;
        if let Encoding::Utf16 { is_big, mark } = encoding {
            let name = match (mark, is_big) {
                (0, false) => "UTF-16LE",
                (0, true) => "UTF-16BE",
                _ => "UTF-16",
            };
            let why = "the input is UTF-16, which has no lines that could be split by their bytes";
            return Err(Failure::usage(why).hint(format!(
                "convert it, as with `iconv -f {name} -t UTF-8`; --delimiter '' publishes it as one message, as it is"
            )));
        }
        if let Encoding::Utf8(mark @ 1..) = encoding {
            // The byte order mark belongs to the file, not to its first message.
            input.read_exact(&mut [0; 3][..mark])?;
        }
        Ok(match self.record_separator {
            RecordSeparator::Newline => (input, Separator::Line),
            RecordSeparator::BlankLine => (input, Separator::BlankLine),
        })
    }
}
