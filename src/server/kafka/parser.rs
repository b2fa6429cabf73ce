//! Parses the requests that `kafka-protocol` does not. It copies nothing, and counts items before it allocates them.

use crate::error::Result;
use crate::frame::invalid;
use crate::records::Input;

/// Maximum number of topics and partitions in one request.
const ITEMS_MAX: usize = 10_000;

pub struct Parser<'a> {
    pub input: Input<'a>,
    /// The request has compact lengths and tagged fields.
    is_flexible: bool,
    items: usize,
}

impl<'a> Parser<'a> {
    pub fn new(bytes: &'a [u8], is_flexible: bool) -> Self {
        Self {
            input: Input(bytes),
            is_flexible,
            items: 0,
        }
    }

    fn length(&mut self) -> Result<i64> {
        Ok(if self.is_flexible {
            (self.input.unsigned()? as i64).wrapping_sub(1)
        } else {
            self.input.i32()?.into()
        })
    }

    pub fn bytes(&mut self) -> Result<&'a [u8]> {
        let length = self.length()?;
        Ok(self.input.nullable(length)?.unwrap_or_default())
    }

    pub fn string(&mut self) -> Result<&'a str> {
        let length = if self.is_flexible {
            self.length()?
        } else {
            self.input.i16()?.into()
        };
        let text = str::from_utf8(self.input.nullable(length)?.unwrap_or_default()).ok();
        text.filter(|text| text.len() <= i16::MAX as usize)
            .ok_or_else(|| invalid("a string is too long, or is not UTF-8"))
    }

    pub fn list<T>(&mut self, item: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let (count, mut items) = (self.length()? as usize, Vec::new());
        self.items = self.items.saturating_add(count);
        if self.items > ITEMS_MAX {
            return Err(invalid(format!(
                "a request has more than {ITEMS_MAX} topics and partitions"
            )));
        }
        for _ in 0..count {
            items.push(item(self)?);
            let tags = if self.is_flexible { self.input.unsigned()? } else { 0 };
            for _ in 0..tags {
                let (_tag, length) = (self.input.unsigned()?, self.input.unsigned()?);
                self.input.take(length as usize)?;
            }
        }
        Ok(items)
    }
}
