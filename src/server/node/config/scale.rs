//! Sizes the defaults for the machine.

use std::fs::read_to_string;
use std::path::Path;

use super::Effective;

/// The resources that one step of `node.scale` needs.
const CORES_PER_STEP: u64 = 4;
const MEMORY_PER_STEP: u64 = 4 << 30;
/// The committer's thread limits a node, so a higher scale would gain nothing.
const DETECTED_MAX: u64 = 8;

/// The resources that the process may use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Machine {
    pub cores: u64,
    pub memory_bytes: u64,
}

impl Machine {
    /// An unknown amount counts as 0, which selects the smallest defaults.
    pub fn detect() -> Self {
        Self {
            cores: std::thread::available_parallelism().map_or(0, |cores| cores.get() as u64),
            memory_bytes: memory_bytes(Path::new("/")).unwrap_or(0),
        }
    }

    fn scale(self) -> u32 {
        let steps = (self.cores / CORES_PER_STEP).min(self.memory_bytes / MEMORY_PER_STEP);
        steps.clamp(1, DETECTED_MAX) as u32
    }
}

/// Returns the machine's memory, or the lowest limit of the process's control group and its parents.
fn memory_bytes(root: &Path) -> Option<u64> {
    let info = read_to_string(root.join("proc/meminfo")).ok()?;
    let total = info.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let mut bytes = total.split_whitespace().next()?.parse::<u64>().ok()? << 10;
    for line in read_to_string(root.join("proc/self/cgroup")).ok()?.lines() {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        // Above `memory.high`, the kernel throttles the process.
        let (mount, files) = match controllers {
            "" => ("sys/fs/cgroup", ["memory.max", "memory.high"]),
            "memory" => ("sys/fs/cgroup/memory", ["memory.limit_in_bytes", "memory.stat"]),
            _ => continue,
        };
        for group in Path::new(group).ancestors() {
            let limits = files.map(|file| limit_in(&root.join(mount).join(group).join(file)));
            bytes = limits.into_iter().flatten().fold(bytes, u64::min);
        }
    }
    Some(bytes)
}

/// Reads a file that holds one limit, or `memory.stat`. That file has the lowest limit of all parents, including those that a
/// container cannot see.
fn limit_in(file: &Path) -> Option<u64> {
    read_to_string(file).ok()?.lines().find_map(|line| {
        let value = line.strip_prefix("hierarchical_memory_limit ").unwrap_or(line);
        value.trim().parse().ok()
    })
}

impl Effective {
    /// Multiplies the defaults that depend on the machine by `node.scale`. Explicit values are kept.
    ///
    /// The write buffers keep their size, because larger ones would lengthen flushes and recovery.
    pub(crate) fn scale_defaults(&mut self, machine: Machine) {
        let (config, is_default) = (&mut self.config, |key: &str| !self.origins.contains_key(key));
        if is_default("node.scale") {
            config.node.scale = machine.scale();
        }
        if is_default("raft.pool_groups") {
            config.raft.pool_groups *= config.node.scale;
        }
        for (key, size) in [
            ("limits.publish_memory", &mut config.limits.publish_memory),
            ("limits.read_memory", &mut config.limits.read_memory),
            ("storage.block_cache", &mut config.storage.block_cache),
        ] {
            if is_default(key) {
                size.0 *= u64::from(config.node.scale);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_of_a_parent_control_group_bounds_the_memory() {
        let root = tempfile::tempdir().expect("a directory");
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            std::fs::write(path, text).expect("written");
        };
        write("proc/meminfo", "MemTotal:       64 kB\nMemFree:  1 kB\n");
        write("proc/self/cgroup", "4:memory:/pod\n3:cpu:/\n0::/slice/unit\n");
        write("sys/fs/cgroup/slice/unit/memory.max", "max\n");
        assert_eq!(memory_bytes(root.path()), Some(64 << 10));
        write("sys/fs/cgroup/slice/memory.max", "4096\n");
        assert_eq!(memory_bytes(root.path()), Some(4_096));
        write("sys/fs/cgroup/slice/unit/memory.high", "2048\n");
        assert_eq!(memory_bytes(root.path()), Some(2_048));
        write("sys/fs/cgroup/memory/memory.limit_in_bytes", "1024\n");
        assert_eq!(memory_bytes(root.path()), Some(1_024));
        let stat = "cache 1\nhierarchical_memory_limit 512\nhierarchical_memsw_limit 256\n";
        write("sys/fs/cgroup/memory/memory.stat", stat);
        assert_eq!(memory_bytes(root.path()), Some(512));
    }
}
