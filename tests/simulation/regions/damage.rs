//! Damage to stored files.

use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use super::world::World;
use crate::env::net::{MS, NodeNo};
use crate::invariants::Verdict;

impl World {
    /// Flips a bit on each node, while all are stopped or while all run.
    pub fn damage_every_node(&mut self) -> Verdict {
        self.run_for(15_000 * MS)?;
        let all = 1..=self.nodes.len();
        if self.rng.one_in(2) {
            self.count("damage to stopped nodes");
            self.stop_every_node()?;
        } else {
            self.count("damage to running nodes");
        }
        for no in all {
            self.flip_bit(no);
            let node = self.node(no);
            node.restart_at = node.run.is_none().then(crate::env::host::now);
        }
        self.run_for(5_000 * MS)
    }

    /// Shuts all nodes down cleanly, and keeps them down.
    pub fn stop_every_node(&mut self) -> Verdict {
        for run in self.nodes.iter_mut().filter_map(|node| node.run.as_mut()) {
            run.stop.cancel();
            run.deadline = Some(0);
        }
        while self.nodes.iter().any(|node| node.run.is_some()) {
            self.run_for(20 * MS)?;
            self.nodes.iter_mut().for_each(|node| node.restart_at = None);
        }
        Ok(())
    }

    /// Flips a bit of `bytes` wherever a stopped node has them in a file with this extension, and starts the node.
    pub fn damage_and_start(&mut self, no: NodeNo, extension: &str, bytes: &[u8]) {
        let dir = self.node(no).disk.dir().to_owned();
        let (mut files, mut is_found) = (mainstem_harness::files(&dir), false);
        files.retain(|file| file.extension().is_some_and(|end| end == extension));
        for path in files {
            let content = std::fs::read(&path).unwrap();
            if let Some(at) = content.windows(bytes.len()).position(|at| at == bytes) {
                let file = std::fs::File::options().write(true).open(path).unwrap();
                file.write_all_at(&[bytes[0] ^ 1], at as u64).unwrap();
                is_found = true;
            }
        }
        assert!(is_found, "no .{extension} file of n{no} has the message");
        if self.scenario.loses_parity {
            mainstem_harness::damage::remove_parity(&dir);
        }
        self.note(format_args!("n{no} has a damaged message in a .{extension} file"));
        let node = self.node(no);
        (node.is_damaged, node.restart_at) = (true, Some(crate::env::host::now()));
    }

    /// Flips a bit in one of the files that Mainstem reads.
    fn flip_bit(&mut self, no: NodeNo) {
        let dir = self.node(no).disk.dir().to_owned();
        let is_read = |file: &PathBuf| {
            let name = file.file_name().unwrap().to_string_lossy();
            // The simulated disk keeps its own copies of the witness.
            let is_unused = ["LOG", "LOCK", "OPTIONS", "witness"]
                .iter()
                .any(|start| name.starts_with(start));
            !is_unused && file.metadata().unwrap().len() > 0 && !file.starts_with(dir.join("parity"))
        };
        let mut files = mainstem_harness::files(&dir);
        files.retain(is_read);
        files.sort();
        let path = self.rng.pick(&files).clone();
        let file = std::fs::File::options().read(true).write(true).open(&path).unwrap();
        let (thousandths, mut byte) = (self.rng.range(0, 1_000), [0]);
        let at = file.metadata().unwrap().len() * thousandths / 1_000;
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ 1 << self.rng.range(0, 8)], at).unwrap();
        if self.scenario.loses_parity {
            mainstem_harness::damage::remove_parity(&dir);
        }
        self.node(no).is_damaged = true;
        let name = path.strip_prefix(&dir).unwrap().display();
        self.note(format_args!(
            "n{no} has a flipped bit in {name}, at {thousandths} thousandths"
        ));
    }
}
