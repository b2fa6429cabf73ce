//! The benchmark binary. Run it with `make bench`.

fn main() -> std::process::ExitCode {
    mainstem_bench::main()
}
