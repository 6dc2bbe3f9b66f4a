#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| input_cost::run(
    "proxy_protocol",
    opamp_server::fuzz::proxy_protocol,
    input
));
