//! Limits what the responses of the API server cost, before kube decodes them.
//!
//! Tenants control the objects in these responses. They can put any JSON and any date into `managedFields`, which the
//! operator never reads, and they can fill each page of a list with 500 objects of a megabyte.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use futures::TryStreamExt as _;
use http::{Request, Response, Uri};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::Frame;
use kube::{Client, client::Body};
use opamp_server::work::without_stalling;
use serde::Serialize;
use serde_json::value::RawValue;
use tokio_util::{
    codec::{FramedRead, LinesCodec},
    io::StreamReader,
};
use tower::BoxError;

/// Maximum size of a page with more than one object, in bytes. 500 typical Agents have half of it.
const MAX_PAGE_BYTES: usize = 4 << 20;

/// After a page that was too large, the next request asks for this many times fewer objects.
const PAGE_DIVISOR: usize = 8;

type PrunedBody = UnsyncBoxBody<Bytes, BoxError>;

/// Returns a client whose responses have no `managedFields`, and whose pages have at most [`MAX_PAGE_BYTES`].
pub fn pruning(client: Client) -> Client {
    let namespace = client.default_namespace().to_owned();
    let page_objects = Arc::new(AtomicUsize::new(usize::MAX));
    let send = move |request: Request<Body>| {
        let client = client.clone();
        let page_objects = Arc::clone(&page_objects);
        async move {
            // kube reports the errors of the inner client unchanged.
            send(&client, request, &page_objects).await.map_err(|error| match error.downcast() {
                Ok(inner) => *inner,
                Err(other) => kube::Error::Service(other),
            })
        }
    };
    Client::new(tower::service_fn(send), namespace)
}

async fn send(
    client: &Client,
    request: Request<Body>,
    page_objects: &AtomicUsize,
) -> Result<Response<PrunedBody>, BoxError> {
    if parameter(request.uri(), "watch").is_some() {
        return Ok(client.send(request).await?.map(prune_lines));
    }
    let response = match parameter(request.uri(), "limit").and_then(|limit| limit.parse().ok()) {
        Some(limit) => read_page(client, request.map(drop), limit, page_objects).await?,
        None => read(client.send(request).await?, usize::MAX).await?,
    };
    Ok(response.map(|json| Full::new(prune(json)).map_err(BoxError::from).boxed_unsync()))
}

/// Reads one page of a list. `page_objects` remembers how many objects fit, for the next page.
async fn read_page(
    client: &Client,
    request: Request<()>,
    limit: usize,
    page_objects: &AtomicUsize,
) -> Result<Response<Bytes>, BoxError> {
    loop {
        let objects = page_objects.load(Ordering::Relaxed).min(limit).max(1);
        let mut smaller = request.clone().map(|()| Body::empty());
        *smaller.uri_mut() = with_limit(request.uri(), objects)?;
        // The API server limits the size of one object.
        let max_bytes = if objects == 1 { usize::MAX } else { MAX_PAGE_BYTES };
        match read(client.send(smaller).await?, max_bytes).await {
            Err(error) if error.is::<LengthLimitError>() => {
                page_objects.store(objects / PAGE_DIVISOR, Ordering::Relaxed);
            }
            Ok(page) if page.body().len() < MAX_PAGE_BYTES / 2 => {
                page_objects.store(2 * objects, Ordering::Relaxed);
                return Ok(page);
            }
            result => return result,
        }
    }
}

async fn read(response: Response<Body>, max_bytes: usize) -> Result<Response<Bytes>, BoxError> {
    let (head, body) = response.into_parts();
    Ok(Response::from_parts(head, Limited::new(body, max_bytes).collect().await?.to_bytes()))
}

fn parameter<'a>(uri: &'a Uri, name: &str) -> Option<Cow<'a, str>> {
    form_urlencoded::parse(uri.query()?.as_bytes()).find(|(key, _)| key == name).map(|(_, value)| value)
}

fn with_limit(uri: &Uri, limit: usize) -> Result<Uri, BoxError> {
    let others = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).filter(|(key, _)| key != "limit");
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(others).append_pair("limit", &limit.to_string());
    Ok(format!("{}?{}", uri.path(), query.finish()).parse()?)
}

/// Prunes the events of a watch. Each is one line.
fn prune_lines(body: Body) -> PrunedBody {
    let bytes = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let lines = FramedRead::new(bytes, LinesCodec::new()).map_err(BoxError::from);
    let pruned = lines.map_ok(|line| Frame::data(Bytes::from([&prune(line.into())[..], b"\n"].concat())));
    StreamBody::new(pruned).boxed_unsync()
}

/// Removes `managedFields` from an object, from the items of a list, or from the object of a watch event. Returns other
/// bytes unchanged.
pub(crate) fn prune(json: Bytes) -> Bytes {
    let pruned = without_stalling(json.len(), || serde_json::to_vec(&Pruned::of(serde_json::from_slice(&json)?)?));
    pruned.map_or(json, Bytes::from)
}

/// The fields of a JSON object. Their values are not parsed, so their depth and width cost nothing.
type Fields<'a> = BTreeMap<String, &'a RawValue>;

/// An object, a list or a watch event. `type` comes first, so that kube decodes an event without a copy.
#[derive(Serialize)]
struct Pruned<'a> {
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    kind: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata: Option<Fields<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    object: Option<Box<Self>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    items: Option<Vec<Self>>,
    #[serde(flatten)]
    others: Fields<'a>,
}

impl<'a> Pruned<'a> {
    fn of(mut fields: Fields<'a>) -> serde_json::Result<Self> {
        let object: Option<Fields<'a>> = take(&mut fields, "object")?;
        // An empty list of metadata has `"items": null`.
        let items: Option<Option<Vec<Fields<'a>>>> = take(&mut fields, "items")?;
        let items = items.map(Option::unwrap_or_default);
        let object = object.map(Self::of_object).transpose()?.map(Box::new);
        let items = items.map(|items| items.into_iter().map(Self::of_object).collect()).transpose()?;
        Ok(Self { object, items, ..Self::of_object(fields)? })
    }

    fn of_object(mut fields: Fields<'a>) -> serde_json::Result<Self> {
        let mut metadata: Option<Fields<'a>> = take(&mut fields, "metadata")?;
        if let Some(metadata) = &mut metadata {
            metadata.remove("managedFields");
        }
        Ok(Self { kind: fields.remove("type"), metadata, object: None, items: None, others: fields })
    }
}

fn take<'a, T: serde::Deserialize<'a>>(fields: &mut Fields<'a>, name: &str) -> serde_json::Result<Option<T>> {
    fields.remove(name).map(|value| serde_json::from_str(value.get())).transpose()
}

#[cfg(test)]
mod tests {
    use fake_api_server::ApiServer;
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::{Api, api::ListParams};
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn removes_managed_fields_from_objects_lists_and_events() {
        let late = json!([{"time": "9999-12-31T23:59:59Z"}]);
        let object =
            json!({"metadata": {"name": "a", "managedFields": late}, "type": "Opaque", "data": {"items": "b"}});
        let pruned = json!({"metadata": {"name": "a"}, "type": "Opaque", "data": {"items": "b"}});
        let forms: [fn(&Value) -> Value; 3] = [
            |it| it.clone(),
            |it| json!({"metadata": {"continue": "c"}, "items": [it, it]}),
            |it| json!({"type": "ADDED", "object": it}),
        ];
        for form in forms {
            let result: Value = serde_json::from_slice(&prune(form(&object).to_string().into())).unwrap();
            assert_eq!(result, form(&pruned));
        }
        assert_eq!(prune(r#"{"items":null}"#.into()), r#"{"items":[]}"#);
        assert_eq!(prune("404 page not found".into()), "404 page not found");
    }

    #[test]
    fn deep_managed_fields_cost_no_more_than_their_text() {
        let fields = format!("{}{{}}{}", r#"{"f:a":"#.repeat(100_000), "}".repeat(100_000));
        let object = format!(r#"{{"metadata":{{"managedFields":[{{"fieldsV1":{fields}}}]}}}}"#);
        let bound = input_cost::Bound { memory: 0, memory_per_byte: 1 };
        assert_eq!(bound.check(object.len(), || prune(object.into())), r#"{"metadata":{}}"#);
    }

    #[tokio::test]
    async fn asks_for_fewer_objects_until_a_page_is_small_enough_at_scale() {
        let server = ApiServer::default();
        for number in 0..20 {
            let metadata = json!({"namespace": "shop", "name": format!("large-{number}")});
            server.put("configmaps", json!({"metadata": metadata, "data": {"a": "b".repeat(400_000)}}));
        }
        let api: Api<ConfigMap> = Api::namespaced(pruning(server.client()), "shop");
        for _page in 0..2 {
            assert_eq!(api.list(&ListParams::default().limit(500)).await.unwrap().items.len(), 7);
        }
        let limits: Vec<usize> = server.requests().iter().map(|it| it.query["limit"].parse().unwrap()).collect();
        assert_eq!(limits, [500, 500 / 8, 500 / 64, 500 / 64]);
    }
}
