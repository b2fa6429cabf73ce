//! Build step shared by the server and the benchmark: lets a binary find a dynamically linked RocksDB at run time.

/// Adds the directory of an installed RocksDB to the run-time library search path.
pub fn main() {
    println!("cargo:rerun-if-env-changed=ROCKSDB_LIB_DIR");
    println!("cargo:rerun-if-env-changed=ROCKSDB_STATIC");
    if let (Ok(directory), None) = (std::env::var("ROCKSDB_LIB_DIR"), std::env::var_os("ROCKSDB_STATIC")) {
        println!("cargo:rustc-link-arg=-Wl,-rpath,{directory}");
    }
}
