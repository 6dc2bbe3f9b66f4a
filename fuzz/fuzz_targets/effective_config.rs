#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| input_cost::run(
    "effective_config",
    opamp_operator::fuzz::effective_config,
    input
));
