//! The program that kubectl runs for `kubectl opamp`.

#[tokio::main(flavor = "current_thread")]
async fn main() -> std::process::ExitCode {
    kubectl_opamp::run().await
}
