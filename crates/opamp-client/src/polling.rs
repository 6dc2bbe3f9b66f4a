//! The plain HTTP transport: one request for each message.

use std::io::{self, Read as _, Write as _};

use bytes::Bytes;
use flate2::{Compression, read::MultiGzDecoder, write::GzEncoder};
use http::{
    HeaderValue, Method, StatusCode,
    header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE},
};
use opamp::client::{ConnectionFailure, MESSAGE_LIMIT, ServerSettings};
use prost::Message as _;
use reqwest::Response;

use crate::{
    driver::Outgoing,
    request::{Requests, failure_of, send},
};

const PROTOBUF: &str = "application/x-protobuf";

/// Smaller bodies fit into one packet anyway.
const COMPRESS_FROM: usize = 1_024;

/// Sends each message after the response to the previous one (HTTP-05).
pub(crate) async fn run(
    settings: &ServerSettings,
    mut outgoing: Outgoing,
    receive: impl Fn(Bytes),
) -> Result<(), ConnectionFailure> {
    let requests = Requests::new(settings)?;
    while let Some(message) = outgoing.recv().await {
        let request = requests.begin(Method::POST, &message).await?;
        let request = request.header(CONTENT_TYPE, PROTOBUF).header(ACCEPT_ENCODING, "gzip");
        let body = message.encode_to_vec();
        let request = if body.len() < COMPRESS_FROM {
            request.body(body)
        } else {
            request.header(CONTENT_ENCODING, "gzip").body(compress(&body).map_err(broken)?)
        };
        receive(read_body(send(request, StatusCode::OK).await?).await?);
    }
    Ok(())
}

fn compress(body: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(body)?;
    encoder.finish()
}

async fn read_body(mut response: Response) -> Result<Bytes, ConnectionFailure> {
    // Any web server can answer 200 with an empty body, which is a valid message.
    let media_type = response.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    if !media_type.to_ascii_lowercase().starts_with(PROTOBUF.as_bytes()) {
        return Err(broken(format!("the response is not {PROTOBUF}; is this an OpAMP server?")));
    }
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(failure_of)? {
        if body.len() + chunk.len() > MESSAGE_LIMIT {
            return Err(too_large());
        }
        body.extend_from_slice(&chunk);
    }
    match response.headers().get(CONTENT_ENCODING).map(|coding| coding.as_bytes().to_ascii_lowercase()).as_deref() {
        None | Some(b"identity") => Ok(body.into()),
        // This can take a second, in which the agent's other tasks must run.
        Some(b"gzip") => tokio::task::spawn_blocking(move || decompress(&body)).await.map_err(broken)?,
        Some(_) => Err(broken("the response has another encoding than gzip")),
    }
}

fn decompress(body: &[u8]) -> Result<Bytes, ConnectionFailure> {
    let mut plain = Vec::new();
    let result = MultiGzDecoder::new(body).take(MESSAGE_LIMIT as u64 + 1).read_to_end(&mut plain);
    result.map_err(|error| broken(format!("the response is not valid gzip: {error}")))?;
    if plain.len() > MESSAGE_LIMIT {
        return Err(too_large());
    }
    Ok(plain.into())
}

fn too_large() -> ConnectionFailure {
    broken(format!("the server's message exceeds {MESSAGE_LIMIT} bytes"))
}

fn broken(reason: impl std::fmt::Display) -> ConnectionFailure {
    ConnectionFailure::Broken(reason.to_string())
}
