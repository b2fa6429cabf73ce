//! A private server for the tests of an application.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, io};

use crate::{Client, ClientConfig, ClientError};

const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// An empty node on a free loopback port. Dropping it stops the node and deletes its data.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let server = mainstem_client::TestServer::start()?;
/// server.client()?.create_bucket("settings", Default::default()).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[non_exhaustive]
pub struct TestServer {
    process: Option<Child>,
    directory: PathBuf,
    address: String,
}

impl TestServer {
    /// Starts `MAINSTEM_PROGRAM`, or else `mainstem` on the `PATH`, and blocks until it is ready.
    pub fn start() -> io::Result<Self> {
        Self::start_with(
            env::var_os("MAINSTEM_PROGRAM").unwrap_or_else(|| "mainstem".into()),
            &[],
        )
    }

    /// Like [`start`](Self::start), with this binary and further flags of `mainstem server`.
    pub fn start_with(program: impl AsRef<OsStr>, flags: &[&str]) -> io::Result<Self> {
        let directory = env::temp_dir().join(format!("mainstem-test-{:016x}", rand::random::<u64>()));
        fs::create_dir(&directory)?;
        let [data, ports, log] = ["data", "ports.json", "log"].map(|name| directory.join(name));
        let mut server = Self {
            process: None,
            directory,
            address: String::new(),
        };
        let mut command = Command::new(&program);
        command
            .args(["server", "--listen=127.0.0.1:0", "--monitor-listen=127.0.0.1:0"])
            .args(flags);
        command.arg("--data-dir").arg(data).arg("--ports-file").arg(&ports);
        // The developer's own settings could make the node join a cluster.
        command
            .env_clear()
            .envs(env::vars_os().filter(|(name, _)| !name.to_string_lossy().starts_with("MAINSTEM_")));
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(&log)?);
        let process = server.process.insert(command.spawn().map_err(|error| {
            let hint = "put `mainstem` on the PATH, or set MAINSTEM_PROGRAM";
            io::Error::new(
                error.kind(),
                format!("cannot run {}: {error}; {hint}", program.as_ref().display()),
            )
        })?);
        let started = Instant::now();
        while !ports.exists() {
            if process.try_wait()?.is_some() || started.elapsed() > START_TIMEOUT {
                return Err(io::Error::other(format!(
                    "the server did not start:\n{}",
                    fs::read_to_string(log)?
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        // An address needs no escapes, so the client does not depend on a JSON parser for this.
        let ports = fs::read_to_string(ports)?;
        let address = ports.split('"').skip_while(|word| *word != "client").nth(2);
        server.address = address
            .ok_or_else(|| io::Error::other("the ports file has no client address"))?
            .to_owned();
        Ok(server)
    }

    /// Returns the `HOST:PORT` for clients.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns a new client of this server.
    pub fn client(&self) -> Result<Client, ClientError> {
        Client::new(ClientConfig::new([self.address.clone()]))
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.kill();
            let _ = process.wait();
        }
        let _ = fs::remove_dir_all(&self.directory);
    }
}
