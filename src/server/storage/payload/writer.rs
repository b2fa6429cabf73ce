//! Appends to the active payload file.
//!
//! Writes go through the page cache, although new pages are the largest cost of a bulk load. Direct I/O lowers the rate,
//! and dropping the pages after the fsync gains less than 10 %. With either, readers would wait for the disk.

use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{PayloadFile, PayloadFiles, SyncedBody, file};
use crate::datadir::create::make_dir;
use crate::datadir::identity::{self, FORMAT_FILE, FORMAT_VERSION};

/// A file is rewritten as a whole, so it must be much smaller than the budget of a reclamation pass.
const FILE_BYTES_MAX: u64 = 256 << 20;

pub(super) struct Writer {
    active: Option<(File, Arc<PayloadFile>)>,
    next_number: u64,
    file_bytes: u64,
    /// Whether this process has made the data format and the directory durable.
    is_prepared: bool,
}

impl Writer {
    pub fn new(next_number: u64, file_bytes: u64) -> Self {
        Self {
            active: None,
            next_number,
            file_bytes: file_bytes.min(FILE_BYTES_MAX),
            is_prepared: false,
        }
    }
}

impl PayloadFiles {
    /// Appends bodies with one vectored write, and fsyncs them. The caller must poison the store after an error.
    pub fn append(&self, bodies: &[&[u8]]) -> io::Result<Vec<SyncedBody>> {
        let mut writer = self.writer.lock();
        let (mut handle, file) = match writer.active.take() {
            Some(active) => active,
            None => self.create(&mut writer)?,
        };
        write_all(&mut handle, bodies)?;
        handle.sync_data()?;
        let synced = bodies.iter().map(|body| SyncedBody {
            file: file.clone(),
            offset: file.bytes.fetch_add(body.len() as u64, Ordering::Relaxed),
            bytes: body.len(),
        });
        let synced = synced.collect();
        if file.bytes.load(Ordering::Relaxed) < writer.file_bytes {
            writer.active = Some((handle, file));
        }
        Ok(synced)
    }

    fn create(&self, writer: &mut Writer) -> io::Result<(File, Arc<PayloadFile>)> {
        if !writer.is_prepared {
            // An older binary would mistake pointers for corruption, so it must reject the directory from now on.
            identity::write_atomically(&self.data_dir, FORMAT_FILE, &identity::format_text(FORMAT_VERSION))?;
            make_dir(&self.dir())?;
            writer.is_prepared = true;
        }
        let number = writer.next_number;
        writer.next_number += 1;
        let mut handle = File::create_new(self.path(number))?;
        handle.write_all(&file::header(self.store_id, number))?;
        identity::sync_dir(&self.dir())?;
        let bytes = AtomicU64::new(file::HEADER_BYTES as u64);
        let file = Arc::new(PayloadFile { number, bytes });
        self.files.lock().insert(number, file.clone());
        Ok((handle, file))
    }

    /// Closes a file if it is the active one. The next append starts a new file.
    pub(super) fn close(&self, number: u64) {
        self.writer.lock().active.take_if(|(_, file)| file.number == number);
    }
}

fn write_all(file: &mut File, bodies: &[&[u8]]) -> io::Result<()> {
    let mut slices: Vec<_> = bodies.iter().map(|body| IoSlice::new(body)).collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        match file.write_vectored(rest) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut rest, written),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
