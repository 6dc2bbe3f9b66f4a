//! The server as a client sees it: logs a request, asks the rules, and routes it.

use std::{
    convert::Infallible,
    future::pending,
    io,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::{FutureExt as _, Stream, StreamExt as _, future::BoxFuture, stream};
use http::header::DATE;
use http_body_util::{BodyExt as _, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::Frame;
use jiff::fmt::rfc2822::DateTimePrinter;
use kube::client::Body;
use serde::Serialize;
use serde_json::Value;
use tokio::time::sleep;

use crate::{ApiServer, Failure, Reaction, Request, Verb, read, watch, write};

type Response = http::Response<UnsyncBoxBody<Bytes, Infallible>>;

impl tower::Service<http::Request<Body>> for ApiServer {
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Response>>;
    type Response = Response;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.clone().answer(request).boxed()
    }
}

impl ApiServer {
    async fn answer(self, request: http::Request<Body>) -> io::Result<Response> {
        let (head, body) = request.into_parts();
        let request = Request::parse(head, &body.collect_bytes().await.map_err(io::Error::other)?);
        self.log.lock().push(request.clone());

        let mut next_rule = 0;
        while let Some((rule, reaction)) = self.rules.first_reaction(&request, next_rule) {
            match reaction {
                Reaction::Delay(delay) => sleep(delay).await,
                Reaction::Answer(body) => return Ok(respond(200, body)),
                Reaction::Fail(failure) => return Ok(reject(failure)),
                Reaction::RefuseConnection => return Err(io::ErrorKind::ConnectionRefused.into()),
                Reaction::LoseRequest => return pending().await,
                Reaction::LoseResponse => {
                    drop(self.process(request));
                    return pending().await;
                }
            }
            next_rule = rule + 1;
        }
        let mut response = self.process(request).unwrap_or_else(reject);
        if let Some(time) = self.store.lock().time {
            let date = DateTimePrinter::new().timestamp_to_rfc9110_string(&time).expect("the year has four digits");
            response.headers_mut().insert(DATE, date.try_into().expect("a date is ASCII"));
        }
        Ok(response)
    }

    fn process(&self, request: Request) -> Result<Response, Failure> {
        if request.resource.is_empty() {
            return Ok(respond(200, read::discover(&request, &self.kinds.lock())?));
        }
        let kind = self.kind(&request.resource).filter(|kind| kind.api_version == request.api_version);
        let kind = kind.ok_or(Failure::NOT_FOUND)?;
        match (request.subresource.as_str(), request.verb) {
            ("", _) => {}
            ("status", Verb::Get | Verb::Update | Verb::Patch) if kind.has_status_subresource => {}
            ("status", _) if kind.has_status_subresource => return Err(Failure::METHOD_NOT_ALLOWED),
            _ => return Err(Failure::NOT_FOUND),
        }
        Ok(match request.verb {
            Verb::Get => respond(200, read::get(&request, &self.store.lock())?),
            Verb::List => respond(200, read::list(&request, &kind, &self.store.lock())?),
            Verb::Watch => respond_in_lines(200, watch::events(request, &kind, Arc::clone(&self.store))?),
            Verb::Create => respond(201, write::create(&request, &kind, &mut self.store.lock())?),
            Verb::Update => respond(200, write::update(&request, &kind, &mut self.store.lock())?),
            Verb::Patch => respond(200, write::patch(&request, &kind, &mut self.store.lock())?),
            Verb::Delete => respond(200, write::delete(&request, &kind, &mut self.store.lock())?),
        })
    }
}

fn reject(failure: Failure) -> Response {
    respond(failure.code, failure.status())
}

fn respond(code: u16, body: Value) -> Response {
    respond_in_lines(code, stream::iter([body]))
}

fn respond_in_lines(code: u16, lines: impl Stream<Item = impl Serialize> + Send + 'static) -> Response {
    let texts = lines.map(|line| serde_json::to_string(&line).expect("all keys are strings"));
    let frames = texts.map(|text| Ok(Frame::data(Bytes::from(text + "\n"))));
    http::Response::builder().status(code).body(StreamBody::new(frames).boxed_unsync()).expect("the code is valid")
}
