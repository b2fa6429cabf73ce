//! The benchmark: `make bench`.

fn main() -> std::process::ExitCode {
    mainstem_bench::main()
}
