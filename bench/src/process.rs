//! Server child processes: starting, monitoring through /proc, and reaping with their I/O statistics.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use rand::RngExt;

use crate::cloud::SlowDisk;

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A child process, which is killed and reaped on drop.
pub struct Process {
    pid: libc::pid_t,
    reaped: bool,
    output: PathBuf,
    _disk: Option<SlowDisk>,
}

/// The exit status and resource usage of a child process.
#[derive(Debug, Clone, Copy)]
pub struct Exit {
    pub status: ExitStatus,
    /// Bytes dirtied in files, as counted by `write_bytes` in /proc/PID/io.
    pub written_bytes: u64,
}

impl Process {
    /// Starts `command` with its output redirected to a file in `dir`. The kernel kills the child when the calling
    /// thread exits, so call this on a long-lived thread.
    pub fn start(command: Command, dir: &Path) -> Result<Self> {
        Self::start_with(command, dir, None)
    }

    /// Like [`start`](Self::start), but `fsync` replaces the duration of each fsync.
    pub fn start_with(mut command: Command, dir: &Path, fsync: Option<Duration>) -> Result<Self> {
        let name = Path::new(command.get_program())
            .file_name()
            .map(|n| n.to_string_lossy().into_owned())
            .unwrap_or_default();
        let output = dir.join(format!("{name}.out"));
        let file = File::options()
            .create(true)
            .append(true)
            .open(&output)
            .with_context(|| format!("creating {}", output.display()))?;
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        die_with_parent(&mut command);
        let started = match fsync {
            Some(delay) => SlowDisk::start(command, delay).map(|(id, disk)| (id, Some(disk))),
            None => command.spawn().map(|child| (child.id(), None)),
        };
        let (id, disk) = started.with_context(|| format!("starting {name}"))?;
        let pid = libc::pid_t::try_from(id).context("invalid pid")?;
        Ok(Self {
            pid,
            reaped: false,
            output,
            _disk: disk,
        })
    }

    pub fn pid(&self) -> libc::pid_t {
        self.pid
    }

    /// Polls `ready` until it returns a value. Fails if the child exits or `limit` elapses first.
    pub async fn ready<T>(&mut self, limit: Duration, mut ready: impl FnMut() -> Option<T>) -> Result<T> {
        let begin = Instant::now();
        loop {
            if let Some(it) = ready() {
                return Ok(it);
            }
            if let Some(ended) = self.try_reap()? {
                bail!(
                    "exited with {} before it was ready:\n{}",
                    ended.status,
                    self.output_tail()
                );
            }
            if begin.elapsed() > limit {
                bail!("not ready within {limit:?}:\n{}", self.output_tail());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Sends SIGTERM and waits for the child to exit.
    pub async fn terminate(&mut self, limit: Duration) -> Result<Exit> {
        self.signal(libc::SIGTERM);
        let begin = Instant::now();
        loop {
            if let Some(ended) = self.poll_exit(begin, limit)? {
                return Ok(ended);
            }
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    /// Like [`terminate`](Self::terminate), for use in destructors. Does nothing if the child has been reaped.
    pub fn terminate_blocking(&mut self, limit: Duration) -> Result<()> {
        self.signal(libc::SIGTERM);
        let begin = Instant::now();
        while !self.reaped && self.poll_exit(begin, limit)?.is_none() {
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Reaps the child if it has exited. Fails if it is still running `limit` after it was signalled.
    fn poll_exit(&mut self, signalled: Instant, limit: Duration) -> Result<Option<Exit>> {
        let exit = self.try_reap()?;
        if exit.is_none() && signalled.elapsed() > limit {
            bail!("did not exit within {limit:?} of SIGTERM:\n{}", self.output_tail());
        }
        Ok(exit)
    }

    /// Sends SIGKILL and waits for the child to exit.
    pub fn kill(&mut self) -> Result<()> {
        self.signal(libc::SIGKILL);
        self.wait(0).map(drop)
    }

    /// Pauses the child with SIGSTOP, which leaves its connections open, or resumes it.
    pub fn pause(&self, paused: bool) {
        self.signal(if paused { libc::SIGSTOP } else { libc::SIGCONT });
    }

    /// Returns the resident memory in bytes.
    pub fn resident_bytes(&self) -> Result<u64> {
        let status = self.proc_file("status")?;
        let kib = field(&status, "VmRSS:")?;
        Ok(kib * 1024)
    }

    /// Returns the bytes dirtied in files so far.
    pub fn written_bytes(&self) -> Result<u64> {
        field(&self.proc_file("io")?, "write_bytes:")
    }

    /// Returns the bytes read from files so far, including those that the page cache served.
    pub fn read_bytes(&self) -> Result<u64> {
        field(&self.proc_file("io")?, "rchar:")
    }

    /// Returns the CPU time of all threads so far, including threads that have exited. Reads the process's CPU clock,
    /// because /proc rounds to 10 ms.
    pub fn cpu(&self) -> Result<Duration> {
        let mut clock = 0;
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: both calls only fill their out-parameters, which live on this stack.
        #[allow(unsafe_code)]
        let failed = unsafe {
            libc::clock_getcpuclockid(self.pid, &mut clock) != 0 || libc::clock_gettime(clock, &mut time) != 0
        };
        if failed {
            bail!("cannot read the CPU clock of process {}", self.pid);
        }
        Ok(Duration::new(time.tv_sec.try_into()?, time.tv_nsec.try_into()?))
    }

    /// Returns the last lines of the child's output.
    pub fn output_tail(&self) -> String {
        let text = fs::read_to_string(&self.output).unwrap_or_default();
        let lines: Vec<_> = text.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }

    fn proc_file(&self, name: &str) -> Result<String> {
        let path = format!("/proc/{}/{name}", self.pid);
        fs::read_to_string(&path).with_context(|| path)
    }

    fn signal(&self, signal: libc::c_int) {
        if !self.reaped {
            // SAFETY: plain system call; the pid is ours, since an unreaped child keeps it.
            #[allow(unsafe_code)]
            unsafe {
                libc::kill(self.pid, signal);
            }
        }
    }

    fn try_reap(&mut self) -> Result<Option<Exit>> {
        self.wait(libc::WNOHANG)
    }

    fn wait(&mut self, options: libc::c_int) -> Result<Option<Exit>> {
        if self.reaped {
            bail!("the process has already exited");
        }
        let mut status = 0;
        // SAFETY: wait4 fills both out-parameters, which live on this stack; rusage is plain data.
        #[allow(unsafe_code)]
        let (done, usage) = unsafe {
            let mut usage: libc::rusage = std::mem::zeroed();
            (libc::wait4(self.pid, &mut status, options, &mut usage), usage)
        };
        if done == 0 {
            return Ok(None);
        }
        if done != self.pid {
            return Err(anyhow!(std::io::Error::last_os_error()).context("wait4"));
        }
        self.reaped = true;
        Ok(Some(Exit {
            status: ExitStatus::from_raw(status),
            written_bytes: u64::try_from(usage.ru_oublock).unwrap_or(0) * 512,
        }))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !self.reaped {
            self.signal(libc::SIGKILL);
            let _ = self.wait(0);
        }
    }
}

/// Makes the kernel kill the child when this process exits for any reason.
fn die_with_parent(command: &mut Command) {
    // SAFETY: prctl is async-signal-safe and touches nothing of ours between fork and exec.
    #[allow(unsafe_code)]
    unsafe {
        command.pre_exec(|| {
            if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) != 0 {
                return Err(std::io::Error::last_os_error());
            }
            Ok(())
        });
    }
}

/// Returns free loopback ports, for servers that need fixed addresses. The ports lie below the ephemeral range, so that
/// no outbound connection takes one in the meantime.
pub fn free_ports(count: usize) -> Result<Vec<u16>> {
    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range")?;
    let ephemeral_start: u16 = range
        .split_whitespace()
        .next()
        .and_then(|first| first.parse().ok())
        .context("ip_local_port_range")?;
    let candidates = 10_000..ephemeral_start.max(20_000);
    // Keep the listeners open until all ports are found, so that none is picked twice.
    let mut held = Vec::new();
    for _ in 0..10_000 {
        if held.len() == count {
            break;
        }
        let port = rand::rng().random_range(candidates.clone());
        held.extend(TcpListener::bind(("127.0.0.1", port)));
    }
    let ports = held.iter().map(|listener| Ok(listener.local_addr()?.port()));
    let ports: Vec<u16> = ports.collect::<Result<_>>()?;
    if ports.len() < count {
        bail!("could not find {count} free ports in {candidates:?}");
    }
    Ok(ports)
}

/// Returns the bytes that this process has dirtied in files so far.
pub fn own_written_bytes() -> Result<u64> {
    field(&fs::read_to_string("/proc/self/io")?, "write_bytes:")
}

/// Syncs the file system that contains `path`, so that one system's dirty pages are not written back during the next
/// system's run.
pub fn settle_disk(path: &Path) -> Result<()> {
    use std::os::fd::AsRawFd;
    let dir = File::open(path)?;
    // SAFETY: the descriptor is open for the whole call.
    #[allow(unsafe_code)]
    let failed = unsafe { libc::syncfs(dir.as_raw_fd()) } != 0;
    if failed {
        return Err(std::io::Error::last_os_error().into());
    }
    Ok(())
}

/// Raises this process's soft limit on open files, which is often 1,024, to the hard limit.
pub fn raise_file_limit() -> Result<()> {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: both calls access only `limit`, which lives on this stack.
    #[allow(unsafe_code)]
    let failed = unsafe {
        libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit) != 0 || {
            limit.rlim_cur = limit.rlim_max;
            libc::setrlimit(libc::RLIMIT_NOFILE, &limit) != 0
        }
    };
    if failed {
        return Err(std::io::Error::last_os_error()).context("raising the limit on open files");
    }
    Ok(())
}

/// Returns the disk space used by everything under `path`.
pub fn disk_held_bytes(path: &Path) -> Result<u64> {
    use std::os::unix::fs::MetadataExt;
    let mut held = 0;
    let mut todo = vec![path.to_path_buf()];
    while let Some(dir) = todo.pop() {
        let entries = match fs::read_dir(&dir) {
            Ok(entries) => entries,
            // A running server may delete files concurrently.
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => continue,
            Err(e) => return Err(e).with_context(|| dir.display().to_string()),
        };
        for entry in entries {
            let entry = entry?;
            match entry.metadata() {
                Ok(meta) if meta.is_dir() => todo.push(entry.path()),
                Ok(meta) => held += meta.blocks() * 512,
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
                Err(e) => return Err(e.into()),
            }
        }
    }
    Ok(held)
}

fn field(text: &str, name: &str) -> Result<u64> {
    text.lines()
        .find_map(|line| line.strip_prefix(name))
        .and_then(|rest| rest.split_whitespace().next())
        .and_then(|number| number.parse().ok())
        .with_context(|| format!("no {name} in /proc"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn child_reports_its_writes_and_is_reaped() {
        let here = std::env::current_exe().unwrap();
        let dir = tempfile::tempdir_in(here.parent().unwrap()).unwrap();
        let mut command = Command::new("sh");
        command
            .arg("-c")
            .arg("dd if=/dev/zero of=file bs=1M count=3 conv=fsync 2>/dev/null; trap 'exit 7' TERM; touch up; while :; do sleep 0.01; done")
            .current_dir(dir.path());
        let mut process = Process::start(command, dir.path()).unwrap();
        let up = dir.path().join("up");
        process
            .ready(Duration::from_secs(10), || up.exists().then_some(()))
            .await
            .unwrap();
        assert!(process.resident_bytes().unwrap() > 0);
        assert!(disk_held_bytes(dir.path()).unwrap() >= 3 << 20);
        assert!(process.cpu().unwrap() > Duration::ZERO);
        let pid = process.pid();
        let ended = process.terminate(Duration::from_secs(10)).await.unwrap();
        assert_eq!(ended.status.code(), Some(7));
        assert!(ended.written_bytes >= 3 << 20, "{}", ended.written_bytes);
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
    }

    #[tokio::test]
    async fn blocking_termination_waits_for_the_exit_handler() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command
            .arg("-c")
            .arg("trap 'sleep 0.1; touch saved; exit' TERM; touch up; while :; do sleep 0.01; done")
            .current_dir(dir.path());
        let mut process = Process::start(command, dir.path()).unwrap();
        let (up, limit) = (dir.path().join("up"), Duration::from_secs(30));
        process.ready(limit, || up.exists().then_some(())).await.unwrap();
        process.terminate_blocking(limit).unwrap();
        assert!(dir.path().join("saved").exists());
        process.terminate_blocking(limit).expect("a reaped child is ignored");
    }

    #[test]
    fn ports_are_free_and_different() {
        let ports = free_ports(20).unwrap();
        let different: std::collections::BTreeSet<_> = ports.iter().collect();
        assert_eq!(different.len(), 20);
        for port in ports {
            TcpListener::bind(("127.0.0.1", port)).unwrap();
        }
    }

    #[tokio::test]
    async fn early_exit_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.arg("-c").arg("echo why it died; exit 3");
        let mut process = Process::start(command, dir.path()).unwrap();
        let error = process.ready(Duration::from_secs(10), || None::<()>).await.unwrap_err();
        assert!(error.to_string().contains("why it died"), "{error}");
    }
}
