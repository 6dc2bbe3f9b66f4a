#![no_main]

#[path = "../cost.rs"]
mod cost;

libfuzzer_sys::fuzz_target!(|input: &[u8]| cost::run("token", opamp_operator::fuzz::token, input));
