//! A YAML document whose nodes know their file and line.

use std::{collections::BTreeMap, fmt};

use opamp::text::shorten;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::Spanned;

use super::unknown_text::is_unknown;
use crate::revisions::{secret_redactor::REDACTED, yaml::Quoting};

/// The weight of a node without its texts.
pub(super) const NODE_WEIGHT: usize = 64;
/// Maximum length of a name or a path in a message, in bytes.
const MAX_QUOTE_BYTES: usize = 120;

/// A line of a file.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Place {
    /// The index in [`Files`](super::files::Files).
    pub file: usize,
    /// `None` for the file as a whole.
    pub line: Option<usize>,
    pub quoting: Quoting,
}

impl Place {
    pub fn at(self, line: usize) -> Self {
        Self { line: Some(line), ..self }
    }

    /// Returns a text of this file as a message may show it.
    pub fn quote(self, text: &str) -> String {
        match self.quoting {
            Quoting::Allowed => shorten(text, MAX_QUOTE_BYTES),
            Quoting::Forbidden => REDACTED.into(),
        }
    }
}

/// A value. In a map, its place is that of its key.
pub(super) struct Node {
    pub place: Place,
    pub content: Content,
}

pub(super) enum Content {
    Null,
    Text(String),
    /// A number or a boolean.
    Scalar(String),
    List(Vec<Node>),
    Map(BTreeMap<String, Node>),
}

impl Node {
    /// Returns the node at a path of keys.
    pub fn get(&self, path: &[&str]) -> Option<&Self> {
        path.iter().try_fold(self, |node, key| node.as_map()?.get(*key))
    }

    /// Returns whether the node at a path, or one on the way to it, can turn into anything.
    pub fn is_unknown_at(&self, path: &[&str]) -> bool {
        let Some((key, rest)) = path.split_first() else { return self.is_unknown() };
        self.get(&[key]).map_or_else(|| self.is_unknown(), |child| child.is_unknown_at(rest))
    }

    pub fn entries(&self) -> impl Iterator<Item = (&str, &Self)> {
        self.as_map().into_iter().flatten().map(|(key, child)| (key.as_str(), child))
    }

    pub fn items(&self) -> &[Self] {
        if let Content::List(items) = &self.content { items } else { &[] }
    }

    pub fn as_map(&self) -> Option<&BTreeMap<String, Self>> {
        if let Content::Map(entries) = &self.content { Some(entries) } else { None }
    }

    pub fn as_text(&self) -> Option<&str> {
        if let Content::Text(text) = &self.content { Some(text) } else { None }
    }

    pub fn is_empty(&self) -> bool {
        match &self.content {
            Content::Null => true,
            Content::Text(_) | Content::Scalar(_) => false,
            Content::List(items) => items.is_empty(),
            Content::Map(entries) => entries.is_empty(),
        }
    }

    /// Returns whether the node itself, one of its keys or one of its items can turn into anything.
    pub fn is_unknown(&self) -> bool {
        match &self.content {
            Content::Null | Content::Scalar(_) => false,
            Content::Text(text) => is_unknown(text),
            Content::List(items) => items.iter().filter_map(Self::as_text).any(is_unknown),
            Content::Map(entries) => entries.keys().any(|key| is_unknown(key)),
        }
    }
}

impl Content {
    /// Returns a measure for the memory of the content. Each `::` in a key becomes a map.
    pub fn weight(&self) -> usize {
        let of_key = |key: &str| key.len() + NODE_WEIGHT * key.matches("::").count();
        let inner = match self {
            Self::Null => 0,
            Self::Text(text) | Self::Scalar(text) => text.len(),
            Self::List(items) => items.iter().map(|item| item.content.weight()).sum(),
            Self::Map(entries) => entries.iter().map(|(key, child)| of_key(key) + child.content.weight()).sum(),
        };
        NODE_WEIGHT + inner
    }

    /// Gives each node the place for its line in the parsed text.
    pub fn locate(&mut self, place_of: &impl Fn(usize) -> Place) {
        let locate = |node: &mut Node| {
            node.place = place_of(node.place.line.unwrap_or_default());
            node.content.locate(place_of);
        };
        match self {
            Self::Null | Self::Text(_) | Self::Scalar(_) => {}
            Self::List(items) => items.iter_mut().for_each(locate),
            Self::Map(entries) => entries.values_mut().for_each(locate),
        }
    }

    /// Returns a text that is equal for equal content, whatever its places are.
    pub fn fingerprint(&self) -> String {
        let mut text = String::new();
        self.write_fingerprint(&mut text);
        text
    }

    fn write_fingerprint(&self, output: &mut String) {
        match self {
            Self::Null => {}
            Self::Text(text) | Self::Scalar(text) => output.push_str(text),
            Self::List(items) => items.iter().for_each(|item| item.content.write_fingerprint(output)),
            Self::Map(entries) => {
                for (key, child) in entries {
                    output.extend([key, ":"]);
                    child.content.write_fingerprint(output);
                }
            }
        }
        output.push('\0');
    }
}

impl<'de> Deserialize<'de> for Content {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ContentVisitor)
    }
}

struct ContentVisitor;

/// Returns a node whose file [`Content::locate`] has yet to set.
fn parsed_node(line: u64, content: Content) -> Node {
    Node { place: Place { file: 0, line: usize::try_from(line).ok(), quoting: Quoting::Forbidden }, content }
}

impl<'de> Visitor<'de> for ContentVisitor {
    type Value = Content;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a YAML value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Content, A::Error> {
        let mut entries = BTreeMap::new();
        while let Some((key, content)) = map.next_entry::<Spanned<String>, Content>()? {
            entries.insert(key.value, parsed_node(key.referenced.line(), content));
        }
        Ok(Content::Map(entries))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Content, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element::<Spanned<Content>>()? {
            items.push(parsed_node(item.referenced.line(), item.value));
        }
        Ok(Content::List(items))
    }

    fn visit_unit<E>(self) -> Result<Content, E> {
        Ok(Content::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Content, E> {
        Ok(Content::Scalar(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Content, E> {
        Ok(Content::Scalar(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Content, E> {
        Ok(Content::Scalar(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Content, E> {
        Ok(Content::Scalar(format!("{value:e}")))
    }

    fn visit_str<E>(self, text: &str) -> Result<Content, E> {
        Ok(Content::Text(text.into()))
    }
}
