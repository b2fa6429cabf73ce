//! Finds and stops nodes that the user restarted manually, with the command that is printed when a node exits. These
//! nodes are not children of this process, but must stop when it does.

use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::time::Instant;

use rustix::process::{Pid, Signal, kill_process};

use super::{Member, POLL_INTERVAL, STOP_TIMEOUT};
use crate::terminal::print_error;

#[derive(Debug)]
pub(super) struct RestartedNode {
    name: String,
    /// The node's ports file. The path appears in the node's command-line arguments, and so identifies its process.
    ports_file: PathBuf,
    pid: i32,
}

impl RestartedNode {
    fn is_running(&self) -> bool {
        has_ports_file(self.pid, &self.ports_file)
    }

    fn signal(&self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.pid)
            && self.is_running()
        {
            let _ = kill_process(pid, signal);
        }
    }
}

/// Returns whether the process is running and was started with this ports file. Returns false for a zombie process,
/// because a zombie has no command-line arguments.
fn has_ports_file(pid: i32, ports_file: &std::path::Path) -> bool {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let mut args = line.split(|byte| *byte == 0);
    args.any(|arg| arg == ports_file.as_os_str().as_bytes())
}

/// Finds the nodes whose original child process has exited and that are running again in another process.
pub(super) fn find(members: &[Member]) -> Vec<RestartedNode> {
    let gone: Vec<_> = members.iter().filter(|member| member.child.is_none()).collect();
    if gone.is_empty() {
        return Vec::new();
    }
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids: Vec<i32> = entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    let of = |member: &&Member| {
        let found = pids.iter().filter(|pid| has_ports_file(**pid, &member.ports_file));
        let found = found.map(|pid| RestartedNode {
            name: member.name.clone(),
            ports_file: member.ports_file.clone(),
            pid: *pid,
        });
        found.collect::<Vec<_>>()
    };
    gone.iter().flat_map(of).collect()
}

/// Sends SIGTERM to the nodes and waits for them to exit.
pub(super) async fn stop(revived: &[RestartedNode]) {
    for node in revived {
        node.signal(Signal::TERM);
    }
    let started = Instant::now();
    while started.elapsed() < STOP_TIMEOUT && revived.iter().any(RestartedNode::is_running) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Kills the nodes that are still running.
pub(super) fn kill(revived: &[RestartedNode]) {
    for node in revived.iter().filter(|node| node.is_running()) {
        print_error(format_args!(
            "{} (process {}) did not stop; killing it",
            node.name, node.pid
        ));
        node.signal(Signal::KILL);
    }
}
