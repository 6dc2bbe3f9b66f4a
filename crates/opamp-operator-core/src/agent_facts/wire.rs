//! The JSON form of the fields whose types do not know serde.

#![expect(clippy::ref_option, clippy::trivially_copy_pass_by_ref, reason = "serde passes each field by reference")]

pub mod uid {
    use opamp::InstanceUid;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    pub fn serialize<S: Serializer>(value: &InstanceUid, serializer: S) -> Result<S::Ok, S::Error> {
        value.to_string().serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<InstanceUid, D::Error> {
        let name = String::deserialize(deserializer)?;
        InstanceUid::from_name(&name).ok_or_else(|| serde::de::Error::custom("not an instance UID"))
    }
}

pub mod text {
    use std::sync::Arc;

    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    pub fn serialize<S: Serializer>(value: &Arc<str>, serializer: S) -> Result<S::Ok, S::Error> {
        (**value).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<str>, D::Error> {
        String::deserialize(deserializer).map(Into::into)
    }
}

pub mod optional_text {
    use std::sync::Arc;

    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    pub fn serialize<S: Serializer>(value: &Option<Arc<str>>, serializer: S) -> Result<S::Ok, S::Error> {
        value.as_deref().serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Arc<str>>, D::Error> {
        Ok(Option::<String>::deserialize(deserializer)?.map(Into::into))
    }
}

pub mod capabilities {
    use opamp::capabilities::CapabilitySet;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    pub fn serialize<S: Serializer>(value: &CapabilitySet, serializer: S) -> Result<S::Ok, S::Error> {
        value.bits().serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<CapabilitySet, D::Error> {
        u64::deserialize(deserializer).map(CapabilitySet::from_bits)
    }
}

pub mod share {
    use opamp::shares::ShareKey;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    pub fn serialize<S: Serializer>(value: &ShareKey, serializer: S) -> Result<S::Ok, S::Error> {
        [value.client, value.namespace].serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ShareKey, D::Error> {
        let [client, namespace] = <[u64; 2]>::deserialize(deserializer)?;
        Ok(ShareKey { client, namespace })
    }
}

pub mod offer_hash {
    use opamp::offers::OfferHash;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    pub fn serialize<S: Serializer>(value: &Option<OfferHash>, serializer: S) -> Result<S::Ok, S::Error> {
        value.map(|hash| hash.to_string()).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<OfferHash>, D::Error> {
        Ok(Option::<String>::deserialize(deserializer)?
            .as_deref()
            .and_then(crate::agent_facts::from_status::parse_offer_hash))
    }
}

pub mod reason {
    use opamp_operator_api::reasons::AgentReason;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    pub fn serialize<S: Serializer>(value: &Option<AgentReason>, serializer: S) -> Result<S::Ok, S::Error> {
        value.map(|reason| reason.declaration().name).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<AgentReason>, D::Error> {
        Ok(Option::<String>::deserialize(deserializer)?.as_deref().and_then(AgentReason::from_name))
    }
}

pub mod prerequisites {
    use opamp::offers::{OfferKind, PerKind};
    use opamp_operator_api::reasons::AgentReason;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    pub fn serialize<S: Serializer>(value: &PerKind<Option<AgentReason>>, serializer: S) -> Result<S::Ok, S::Error> {
        let reasons = OfferKind::ALL.into_iter().filter_map(|kind| value[kind]);
        reasons.map(|reason| reason.declaration().name).collect::<Vec<_>>().serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PerKind<Option<AgentReason>>, D::Error> {
        let names = Vec::<String>::deserialize(deserializer)?;
        let of_kind = |kind| {
            let mut reasons = names.iter().filter_map(|name| AgentReason::from_name(name));
            reasons
                .find(|reason| Some(reason.condition()) == crate::rollout::offer_kinds::result_rules(kind).prerequisite)
        };
        Ok(PerKind::from_fn(of_kind))
    }
}

pub mod attributes {
    use opamp::reports::Attributes;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    pub fn serialize<S: Serializer>(value: &Attributes, serializer: S) -> Result<S::Ok, S::Error> {
        [&value.identifying, &value.non_identifying].map(|map| map.pairs().collect::<Vec<_>>()).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Attributes, D::Error> {
        let [identifying, non_identifying] = <[Vec<(String, String)>; 2]>::deserialize(deserializer)?;
        Ok(Attributes {
            identifying: identifying.into_iter().collect(),
            non_identifying: non_identifying.into_iter().collect(),
        })
    }
}

pub mod flow {
    use std::sync::Arc;

    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    use crate::data_flow::FlowFacts;

    pub fn serialize<S: Serializer>(value: &Option<Arc<FlowFacts>>, serializer: S) -> Result<S::Ok, S::Error> {
        value.as_deref().serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Arc<FlowFacts>>, D::Error> {
        Ok(Option::<FlowFacts>::deserialize(deserializer)?.map(Arc::new))
    }
}
