//! The runner of all test campaigns. `cargo campaign --help` lists them.

/// A simulation allocates constantly, and runs noticeably faster with this allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    holdfast_tests::campaign::main()
}
