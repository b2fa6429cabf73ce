//! The physical limit of durable publishing: a loop that writes each payload byte once.
//!
//! Each iteration appends a chunk to a payload file with direct I/O and syncs it, then appends a small record to a log
//! file and syncs that too. For N replicas, N loops run concurrently and each writes all the data.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::{BoxFuture, try_join_all};

use crate::compare::RunResult;
use crate::lab::Lab;
use crate::load::{PublishLoad, System};
use crate::payload::Payloads;

const CHUNK_BYTES: usize = 2 << 20;
const FILE_BYTES: usize = 64 << 20;
/// Direct I/O needs a buffer at a multiple of this address.
const ALIGNMENT: usize = 4_096;
const RECORD_BYTES: usize = 256;

pub struct BareLoop;

impl System for BareLoop {
    fn name(&self) -> &'static str {
        "bare-loop"
    }

    fn publish<'a>(&'a self, lab: &'a Lab, load: &'a PublishLoad) -> BoxFuture<'a, Result<RunResult>> {
        Box::pin(async move {
            let dirs = (0..load.replicas).map(|_| lab.dir()).collect::<Result<Vec<_>>>()?;
            let buffer = Payloads::new(CHUNK_BYTES + ALIGNMENT, 0).nth(0);
            let chunk = buffer
                .slice(buffer.as_ptr().align_offset(ALIGNMENT)..)
                .slice(..CHUNK_BYTES);
            let loops = dirs.iter().map(|dir| {
                let (dir, chunk, load) = (dir.path().to_path_buf(), chunk.clone(), load.clone());
                async move { tokio::task::spawn_blocking(move || run(&dir, &chunk, &load)).await? }
            });
            let rates: Vec<f64> = try_join_all(loops).await?;
            let bytes_per_second = rates.iter().sum::<f64>() / rates.len() as f64;
            let sync = format!("after each {} MiB chunk, and after its log record", CHUNK_BYTES >> 20);
            let details = BTreeMap::from([("sync".to_owned(), sync)]);
            Ok(RunResult::new(bytes_per_second / load.message_bytes as f64).with_details(details))
        })
    }
}

/// Runs one loop and returns the payload bytes per second after the warm-up.
fn run(dir: &Path, chunk: &[u8], load: &PublishLoad) -> Result<f64> {
    let mut direct = File::options();
    direct.write(true).create_new(true).custom_flags(libc::O_DIRECT);
    let create_payload = |offset: usize| direct.open(dir.join(format!("payload-{offset}")));
    let mut log = File::create_new(dir.join("log"))?;
    let mut payload = create_payload(0)?;
    let mut written: usize = 0;
    let mut append_for = |time: Duration| {
        let (begin, before) = (Instant::now(), written);
        while begin.elapsed() < time {
            payload.write_all(chunk)?;
            payload.sync_data()?;
            log.write_all(&[0xa5; RECORD_BYTES])?;
            log.sync_data()?;
            written += CHUNK_BYTES;
            if written.is_multiple_of(FILE_BYTES) {
                payload = create_payload(written)?;
            }
        }
        anyhow::Ok((written - before) as f64 / begin.elapsed().as_secs_f64())
    };
    append_for(load.warmup)?;
    append_for(load.measure)
}
