//! The supervisor and the client library against opamp-go's server, with real agents. Run them with `make supervisor`.
//!
//! The tests know only docs/supervisor.md. What an agent runs, they learn from the agent and from its backend.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a test fails by panicking, also in the functions that it calls"
)]

/// Makes a module with one test for each scheme from the function of the same name.
macro_rules! over {
    ($test:ident, $($name:ident: $scheme:ident),+) => {
        mod $test {
            $(#[test]
            fn $name() {
                super::$test($crate::harness::Scheme::$scheme);
            })+
        }
    };
}

mod collector;
mod connection;
mod crashes;
mod harness;
mod library;
mod packages;
mod process;
mod prometheus;
