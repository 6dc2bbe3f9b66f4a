//! Decodes the objects of a watch one by one, so that an object that the operator cannot decode or keep fails alone.

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
    marker::PhantomData,
};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::{
    Resource,
    core::{DeserializeGuard, error_boundary::InvalidObject},
    runtime::watcher::Event,
};
use opamp::{
    memory::{MemoryAccount, MemoryBudget, OverBudget, Reservation, decoded_json_bytes},
    shares::ShareKey,
    text::shorten,
};
use opamp_operator_api::ObjectKey;
use opamp_server::work::without_stalling;
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::value::RawValue;

/// Maximum length of the path of a field in a message, in bytes. It can contain the keys of maps.
const MAX_PATH_BYTES: usize = 200;

/// The memory of an object's summary in bytes, with its keys in the maps of the watch and of its reader.
const SUMMARY_BYTES: usize = 2 << 10;

/// What the reader of a watch keeps of each object.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Kept {
    /// Content whose size the author chooses. The object's namespace pays for it from the memory budget. An object that
    /// does not fit is unreadable. Each name has its own share, so that many objects of one sort leave room for others.
    Content(&'static str),
    /// Like [`Self::Content`], but the reader keeps only some texts of the object, and a summary.
    Texts(&'static str),
    /// A summary of a few hundred bytes, or one that the reader pays for itself.
    Summary,
}

impl Kept {
    /// Returns the account that pays for the objects of a namespace.
    #[must_use]
    pub fn account(self, budget: &MemoryBudget, namespace: &str) -> MemoryAccount {
        let name = match self {
            Self::Content(name) | Self::Texts(name) => name,
            Self::Summary => "summaries",
        };
        budget.account(ShareKey::of(name, Some(namespace)))
    }
}

/// An object of the kind `K` that is not decoded yet. Only the API server sets the fields in `identity`.
#[derive(Clone)]
pub(crate) struct RawObject<K> {
    identity: ObjectMeta,
    json: Box<RawValue>,
    kind: PhantomData<K>,
}

impl<K> std::fmt::Debug for RawObject<K> {
    /// Omits the content, because it may be that of a Secret.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RawObject").field("name", &self.identity.name).finish_non_exhaustive()
    }
}

impl<'de, K> Deserialize<'de> for RawObject<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Object {
            metadata: Identity,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Identity {
            namespace: Option<String>,
            name: Option<String>,
            uid: Option<String>,
            resource_version: Option<String>,
            deletion_timestamp: Option<String>,
        }
        let json = Box::<RawValue>::deserialize(deserializer)?;
        let object: Object = serde_json::from_str(json.get()).map_err(serde::de::Error::custom)?;
        let Identity { namespace, name, uid, resource_version, deletion_timestamp } = object.metadata;
        // A user chooses the grace period, so even this time can be out of range.
        let deletion_timestamp = deletion_timestamp.map(|time| Time(time.parse().unwrap_or(Timestamp::MAX)));
        let identity =
            ObjectMeta { namespace, name, uid, resource_version, deletion_timestamp, ..ObjectMeta::default() };
        Ok(Self { identity, json, kind: PhantomData })
    }
}

impl<K: Resource> Resource for RawObject<K> {
    type DynamicType = K::DynamicType;
    type Scope = K::Scope;

    fn kind(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::kind(kind)
    }

    fn group(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::group(kind)
    }

    fn version(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::version(kind)
    }

    fn plural(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::plural(kind)
    }

    fn metadata_api() -> bool {
        K::metadata_api()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.identity
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.identity
    }
}

impl<K: DeserializeOwned> RawObject<K> {
    /// Returns an upper bound of the memory that a reader needs for the object, in bytes: for the decoded object, and for
    /// what it derives from that.
    pub(crate) fn decoded_bytes(&self) -> usize {
        2 * decoded_json_bytes(self.json.get().as_bytes())
    }

    pub(crate) fn decode(&self) -> Result<K, Unreadable> {
        serde_json::from_str(self.json.get()).map_err(|_| self.find_invalid_field())
    }

    /// Decodes again, slowly, to find the field. The decoder's own message may quote the value.
    fn find_invalid_field(&self) -> Unreadable {
        let result = serde_path_to_error::deserialize::<_, K>(&mut serde_json::Deserializer::from_str(self.json.get()));
        Unreadable::Field(shorten(
            &result.err().map(|error| error.path().to_string()).unwrap_or_default(),
            MAX_PATH_BYTES,
        ))
    }
}

/// Why the operator cannot read an object.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum Unreadable {
    #[error("this version of the operator cannot decode the field {0}; correct it, or upgrade the operator")]
    Field(String),
    /// Contains the bytes that the object needs.
    #[error("the object does not fit into its namespace: {OverBudget}")]
    OverBudget(usize),
}

/// What one watch knows about an object.
struct WatchedObject {
    /// Pays for the last readable version, which the reader of the watch still has.
    reservation: Reservation,
    fault: Option<Unreadable>,
}

/// The objects of one watch that are paid for, or unreadable.
pub(super) struct ObjectDecoder {
    kept: Kept,
    budget: MemoryBudget,
    objects: HashMap<ObjectKey, WatchedObject>,
    /// The objects that the current list has not contained so far. `None` between lists.
    unlisted: Option<HashSet<ObjectKey>>,
}

impl ObjectDecoder {
    pub(super) fn new(kept: Kept, budget: MemoryBudget) -> Self {
        Self { kept, budget, objects: HashMap::new(), unlisted: None }
    }

    /// Decodes the object of an event. Calls `report` if the object has become unreadable.
    pub(super) fn decode<K>(
        &mut self,
        event: Event<RawObject<K>>,
        report: impl FnOnce(&RawObject<K>, &Unreadable),
    ) -> Event<DeserializeGuard<K>>
    where
        K: Resource<DynamicType = ()> + DeserializeOwned,
    {
        match event {
            Event::Init => {
                self.unlisted = Some(self.objects.keys().cloned().collect());
                Event::Init
            }
            Event::InitDone => {
                for deleted in self.unlisted.take().unwrap_or_default() {
                    self.objects.remove(&deleted);
                }
                Event::InitDone
            }
            Event::InitApply(object) => Event::InitApply(self.read(object, report)),
            Event::Apply(object) => Event::Apply(self.read(object, report)),
            Event::Delete(object) => {
                self.objects.remove(&ObjectKey::of(&object));
                Event::Delete(guard(object.decode(), object))
            }
        }
    }

    fn read<K>(&mut self, object: RawObject<K>, report: impl FnOnce(&RawObject<K>, &Unreadable)) -> DeserializeGuard<K>
    where
        K: Resource<DynamicType = ()> + DeserializeOwned,
    {
        let key = ObjectKey::of(&object);
        if let Some(unlisted) = &mut self.unlisted {
            unlisted.remove(&key);
        }
        let new =
            || WatchedObject { reservation: self.kept.account(&self.budget, &key.namespace).empty(), fault: None };
        let mut watched = self.objects.remove(&key).unwrap_or_else(new);
        let result = without_stalling(object.json.get().len(), || watched.pay_and_decode(&object, self.kept));
        let fault = result.as_ref().err();
        if let Some(fault) = fault
            && watched.fault.as_ref() != Some(fault)
        {
            report(&object, fault);
        }
        watched.fault = fault.cloned();
        if self.kept != Kept::Summary || watched.fault.is_some() {
            self.objects.insert(key, watched);
        }
        guard(result, object)
    }

    /// Returns the number of unreadable objects.
    pub(super) fn unreadable(&self) -> usize {
        self.objects.values().filter(|object| object.fault.is_some()).count()
    }

    /// Returns whether an object that did not fit would fit now. No event will deliver it again.
    pub(super) fn has_room_again(&self) -> bool {
        // The current list must end first. It may take long to reach the object.
        if self.unlisted.is_some() {
            return false;
        }
        self.objects.values().any(|object| match object.fault {
            Some(Unreadable::OverBudget(bytes)) => bytes <= object.reservation.account().room(),
            Some(Unreadable::Field(_)) | None => false,
        })
    }
}

impl WatchedObject {
    fn pay_and_decode<K: DeserializeOwned>(&mut self, object: &RawObject<K>, kept: Kept) -> Result<K, Unreadable> {
        let bytes = match kept {
            Kept::Content(_) => object.decoded_bytes(),
            Kept::Texts(_) => object.json.get().len() + SUMMARY_BYTES,
            Kept::Summary => return object.decode(),
        };
        let previous = self.reservation.bytes();
        self.reservation.resize(bytes).map_err(|OverBudget| Unreadable::OverBudget(bytes))?;
        object.decode().inspect_err(|_| self.reservation.record(previous))
    }
}

fn guard<K>(result: Result<K, Unreadable>, object: RawObject<K>) -> DeserializeGuard<K> {
    DeserializeGuard(result.map_err(|fault| InvalidObject { error: fault.to_string(), metadata: object.identity }))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Secret;
    use serde_json::{Value, json};

    use super::*;

    fn secret(namespace: &str, name: &str, data: &str) -> RawObject<Secret> {
        let object: Value = json!({"metadata": {"namespace": namespace, "name": name}, "data": {"key": data}});
        serde_json::from_str(&object.to_string()).unwrap()
    }

    /// Returns whether the object is readable, and what the decoder reports.
    fn apply(decoder: &mut ObjectDecoder, object: RawObject<Secret>) -> (bool, Option<String>) {
        let mut reported = None;
        let event = decoder.decode(Event::Apply(object), |_, fault| reported = Some(fault.to_string()));
        (matches!(event, Event::Apply(DeserializeGuard(Ok(_)))), reported)
    }

    #[test]
    fn undecodable_object_is_reported_once_with_its_field_but_not_its_value() {
        let mut decoder = ObjectDecoder::new(Kept::Summary, MemoryBudget::unlimited());
        let (is_readable, reported) = apply(&mut decoder, secret("shop", "a", "canary!"));
        assert!(!is_readable);
        assert!(reported.as_ref().is_some_and(|it| it.contains("data.key") && !it.contains("canary")), "{reported:?}");
        assert_eq!(apply(&mut decoder, secret("shop", "a", "canary!")), (false, None));
        assert_eq!(decoder.unreadable(), 1);
        assert_eq!(apply(&mut decoder, secret("shop", "a", "YQ==")), (true, None));
        assert_eq!(decoder.unreadable(), 0);
    }

    #[test]
    fn objects_above_the_share_of_their_namespace_are_unreadable_until_there_is_room() {
        let budget = MemoryBudget::new(1_000_000);
        let mut decoder = ObjectDecoder::new(Kept::Content("secrets"), budget.clone());
        // Each takes a little more than 200 kB of a share of 680 kB.
        let large = "YWFh".repeat(25_000);
        let readable = ["a", "b", "c", "d"].map(|name| apply(&mut decoder, secret("shop", name, &large)).0);
        assert_eq!(readable, [true, true, true, false]);
        assert_eq!(apply(&mut decoder, secret("bank", "a", "YQ==")), (true, None));
        assert!(!decoder.has_room_again());
        decoder.decode(Event::Delete(secret("shop", "a", &large)), |_, _| {});
        assert!(decoder.has_room_again());
        for event in [Event::<RawObject<Secret>>::Init, Event::InitDone] {
            decoder.decode(event, |_, _| {});
        }
        assert_eq!(budget.used(), 0, "the new list is empty");
    }

    #[test]
    fn unreadable_object_still_shows_that_it_is_deleted() {
        let metadata = json!({"name": "a", "deletionTimestamp": "9999-12-31T23:59:59Z"});
        let object: RawObject<Secret> = serde_json::from_str(&json!({"metadata": metadata}).to_string()).unwrap();
        let mut decoder = ObjectDecoder::new(Kept::Summary, MemoryBudget::unlimited());
        let Event::Apply(guarded) = decoder.decode(Event::Apply(object), |_, _| {}) else { panic!("another event") };
        assert!(guarded.0.is_err());
        assert!(guarded.meta().deletion_timestamp.is_some());
    }
}
