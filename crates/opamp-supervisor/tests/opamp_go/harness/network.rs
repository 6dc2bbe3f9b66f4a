//! Addresses, and the little HTTP that asks an agent what it runs.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    process,
    sync::atomic::{AtomicU16, Ordering},
};

use super::PATIENCE;

/// Returns an address that stays free until the test uses it, and afterwards: the IP address is made from our process ID.
pub fn free_address() -> SocketAddr {
    // Below the ports that the kernel hands out.
    static NEXT_PORT: AtomicU16 = AtomicU16::new(21_000);
    let [_, high, middle, low] = process::id().to_be_bytes();
    loop {
        let address = SocketAddr::from(([127, 128 + high, middle, low], NEXT_PORT.fetch_add(1, Ordering::Relaxed)));
        if TcpListener::bind(address).is_ok() {
            return address;
        }
    }
}

/// Sends a request such as `GET /metrics`. Returns the response if its status is 200.
pub fn http(address: SocketAddr, request: &str, json: &str) -> Option<String> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let headers = format!("Host: {address}\r\nContent-Type: application/json\r\nContent-Length: {}", json.len());
    stream.write_all(format!("{request} HTTP/1.0\r\n{headers}\r\n\r\n{json}").as_bytes()).ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    response.starts_with("HTTP/1.0 200").then_some(response)
}
