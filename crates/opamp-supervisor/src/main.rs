//! The program `opamp-supervisor`.

fn main() -> std::process::ExitCode {
    opamp_supervisor::main()
}
