#![no_main]

#[path = "../cost.rs"]
mod cost;

libfuzzer_sys::fuzz_target!(|input: &[u8]| cost::run(
    "effective_config",
    opamp_operator::fuzz::effective_config,
    input
));
