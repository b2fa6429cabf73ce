//! The client-only build of `mainstem`. It needs neither RocksDB nor a C++ compiler.

use std::process::ExitCode;

fn main() -> ExitCode {
    // The Makefile sets this variable, because a source archive has no Git history.
    let build = match option_env!("MAINSTEM_COMMIT") {
        None | Some("") => "client only".to_owned(),
        Some(commit) => format!("{commit}, client only"),
    };
    let version = format!("{} ({build})", env!("CARGO_PKG_VERSION"));
    mainstem_cli::main(version.leak(), |command: !| command)
}
