//! Provides the RocksDB library, so that `cargo build` and `make` compile it in the same way.

#[path = "../../../deploy/build/rpath.rs"]
mod rpath;

use std::env;
use std::path::PathBuf;
use std::process::{Command, Stdio};

type Result = std::result::Result<(), Box<dyn std::error::Error>>;

const SCRIPT: &str = "../../../deploy/build/rocksdb.sh";

fn main() -> Result {
    rpath::main();
    let chosen = rpath::variable("ROCKSDB_LIB_DIR");
    let forced =
        rpath::variable("ROCKSDB_COMPILE").is_some_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
    if chosen.is_none() || forced {
        enable_hardware_crc()?;
    } else if let Some(directory) = rpath::installed_library() {
        println!("cargo:rustc-link-search=native={directory}");
    } else if chosen.as_deref() == Some(rpath::AUTOMATIC) {
        compile()?;
    }
    Ok(())
}

fn compile() -> Result {
    // The script does not use `OUT_DIR`, which changes with the version and the features of any dependency.
    let output = Command::new(SCRIPT)
        .arg(env::var("PROFILE")?)
        .stderr(Stdio::inherit())
        .output()?;
    if !output.status.success() {
        return Err("cannot compile RocksDB; set ROCKSDB_COMPILE=1 to use the slower build of librocksdb-sys".into());
    }
    println!("cargo:rerun-if-changed={SCRIPT}");
    println!(
        "cargo:rustc-link-search=native={}",
        String::from_utf8(output.stdout)?.trim_end()
    );
    println!("cargo:rustc-link-lib=static:-bundle=rocksdb");
    Ok(())
}

/// Replaces the software CRC32C that librocksdb-sys compiles without the flags in `.cargo/config.toml`, as happens in
/// `cargo install --git`. The linker reads this object first, and then does not need the one in the crate's archive.
fn enable_hardware_crc() -> Result {
    if env::var("CARGO_CFG_TARGET_ARCH")? == "x86_64" {
        let sources = PathBuf::from(env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?).join("rocksdb");
        cc::Build::new()
            .cpp(true)
            .std("c++20")
            .flags([
                "-msse4.2",
                "-mpclmul",
                "-DNDEBUG",
                "-DOS_LINUX",
                "-DROCKSDB_PLATFORM_POSIX",
            ])
            .includes([&sources, &sources.join("include")])
            .file(sources.join("util/crc32c.cc"))
            .link_lib_modifier("+whole-archive")
            .try_compile("rocksdb-crc32c")?;
    }
    Ok(())
}
