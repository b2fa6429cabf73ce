//! Reads the entries of a stopped node's log that its flushed state does not reflect.

use std::path::Path;

use bytes::Bytes;
use rocksdb::Cache;

use super::bodies::EntryRecord;
use crate::error::Area;
use crate::keys::Key;
use crate::shared::read_error;
use crate::{StateDb, StorageError, engine};

const CACHE_BYTES: usize = 8 << 20;

impl StateDb {
    /// Calls `each` with every entry in the log of `data_dir` that this read-only state has not applied, in the order of groups
    /// and indexes. An unreadable entry does not end the scan. The last entries may never have been committed.
    pub fn visit_unapplied(
        &self,
        data_dir: &Path,
        each: &mut dyn FnMut(Result<Bytes, StorageError>),
    ) -> Result<(), StorageError> {
        let failed = |error| read_error(Area::Log, "reading entries", &error);
        let db =
            engine::peek_log(&data_dir.join(Area::Log.as_str()), &Cache::new_lru_cache(CACHE_BYTES)).map_err(failed)?;
        let reader = self.payload_files().reader(Area::Log);
        let mut entries = db.raw_iterator();
        entries.seek_to_first();
        while let Some((key, value)) = entries.item() {
            if let Some(Key::Entry(group, index)) = Key::decode(key)
                && self.applied_index(group).is_none_or(|applied| applied < index)
            {
                each(EntryRecord::decode(key, value).and_then(|record| record.read(&reader)));
            }
            entries.next();
        }
        entries.status().map_err(failed)
    }
}
