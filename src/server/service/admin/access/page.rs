//! Pagination of users and roles.

use prost::Message;

use crate::ServiceError;
use crate::base::reason;

const PAGE_SIZE_DEFAULT: u32 = 100;
const PAGE_SIZE_MAX: u32 = 1_000;
/// A page ends once its items have this size, which keeps it well below gRPC's default message limit of 4 MiB.
const PAGE_BYTES: usize = 2 << 20;

/// One page of a list that is sorted by name.
pub(super) struct Page<T> {
    pub items: Vec<T>,
    /// The name of the last item, or empty on the last page.
    pub next_token: String,
}

impl<T: Message> Page<T> {
    /// Takes a page of at most `size` items from the start of `remaining`.
    pub fn of(remaining: impl Iterator<Item = T>, size: u32, name: fn(&T) -> &String) -> Result<Self, ServiceError> {
        if size > PAGE_SIZE_MAX {
            let message = format!("page_size: at most {PAGE_SIZE_MAX}, not {size}");
            return Err(ServiceError::new(reason::BAD_REQUEST, message));
        }
        let size = if size == 0 { PAGE_SIZE_DEFAULT } else { size };
        let (mut items, mut bytes) = (Vec::new(), 0);
        for item in remaining {
            if items.len() == size as usize || bytes >= PAGE_BYTES {
                let next_token = items.last().map(name).cloned().unwrap_or_default();
                return Ok(Self { items, next_token });
            }
            bytes += item.encoded_len();
            items.push(item);
        }
        let next_token = String::new();
        Ok(Self { items, next_token })
    }
}
