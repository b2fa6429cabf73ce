//! Build step of every crate that links RocksDB: lets its binaries find an installed library at run time.

/// The value of `ROCKSDB_LIB_DIR` in `.cargo/config.toml`, which leaves the choice of library to the storage crate.
pub const AUTOMATIC: &str = "mainstem-storage";

/// Reads an environment variable, and reruns the build step when it changes.
pub fn variable(name: &str) -> Option<String> {
    println!("cargo:rerun-if-env-changed={name}");
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the directory of the shared library to link, if any.
pub fn installed_library() -> Option<String> {
    match variable("ROCKSDB_LIB_DIR")? {
        chosen if chosen != AUTOMATIC => variable("ROCKSDB_STATIC").is_none().then_some(chosen),
        // A release binary is copied to other machines, so it must not depend on a library that `make` has detected.
        _ if std::env::var("PROFILE").ok()? == "debug" => variable("ROCKSDB_DEV_LIB_DIR"),
        _ => None,
    }
}

pub fn main() {
    if let Some(directory) = installed_library() {
        println!("cargo:rustc-link-arg=-Wl,-rpath,{directory}");
    }
    // A position-independent debug binary applies half a million relocations at every start, and the tests start it
    // thousands of times.
    let is = |name: &str, value: &str| std::env::var(name).is_ok_and(|found| found == value);
    if is("CARGO_PKG_NAME", "mainstem") && is("PROFILE", "debug") && is("TARGET", "x86_64-unknown-linux-gnu") {
        println!("cargo:rustc-link-arg-bins=-no-pie");
    }
}
