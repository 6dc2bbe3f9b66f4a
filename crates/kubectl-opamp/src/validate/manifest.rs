//! The objects in a file, and the lines of their fields.

use std::{collections::BTreeMap, fmt};

use opamp_operator_api::GROUP;
use serde::de::{Deserialize, DeserializeOwned, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_saphyr::Spanned;

use super::report::{Diagnostic, DiagnosticLevel};

/// One object in a file, and what is wrong with it.
pub(crate) struct Manifest<'a> {
    pub object: Value,
    pub diagnostics: Vec<Diagnostic>,
    file: &'a str,
    text: &'a str,
    outline: Outline,
}

impl<'a> Manifest<'a> {
    pub fn parse(file: &'a str, text: &'a str) -> Result<Vec<Self>, Diagnostic> {
        let mut manifests = Vec::new();
        let mut add = |object, outline| manifests.push(Self { object, diagnostics: Vec::new(), file, text, outline });
        for (object, mut outline) in documents::<Value>(file, text)?.into_iter().zip(documents::<Outline>(file, text)?)
        {
            if let Some(items) = object["items"].as_array() {
                let mut outline = outline.take("items");
                items.iter().enumerate().for_each(|(index, item)| add(item.clone(), outline.take(&index.to_string())));
            } else {
                add(object, outline);
            }
        }
        Ok(manifests)
    }

    /// Wraps an object that is in no file.
    pub fn without_file(object: Value) -> Self {
        Self { object, diagnostics: Vec::new(), file: "", text: "", outline: Outline::default() }
    }

    pub fn is_opamp_resource(&self) -> bool {
        self.object["apiVersion"].as_str().is_some_and(|version| version.split('/').next() == Some(GROUP))
    }

    /// Returns kind and name, as the operator's messages contain them.
    pub fn title(&self) -> String {
        [&self.object["kind"], &self.object["metadata"]["name"]].map(|it| it.as_str().unwrap_or("?")).join(" ")
    }

    pub fn has_errors(&self) -> bool {
        self.diagnostics.iter().any(|diagnostic| diagnostic.level == DiagnosticLevel::Error)
    }

    pub fn add(&mut self, level: DiagnosticLevel, line: u64, message: &str) {
        let message = format!("{}: {message}", self.title());
        let diagnostic = Diagnostic { file: self.file.into(), line, level, message };
        // Each fleet that uses a RemoteConfig finds the same mistakes in it.
        if !self.diagnostics.contains(&diagnostic) {
            self.diagnostics.push(diagnostic);
        }
    }

    /// Adds an error about the field with a path such as `spec.files[0].name`.
    pub fn reject(&mut self, path: &str, message: &str) {
        let separator = if path.is_empty() { "" } else { ": " };
        self.add(DiagnosticLevel::Error, self.line(path), &format!("{path}{separator}{message}"));
    }

    /// Returns the line of a field, or of its closest parent that exists.
    pub fn line(&self, path: &str) -> u64 {
        let (mut line, mut outline) = (self.outline.0.get("kind").map_or(1, |(line, _)| *line), &self.outline);
        for name in path.split(['.', '[', ']']).filter(|name| !name.is_empty()) {
            let Some(child) = outline.0.get(name) else { break };
            (line, outline) = (child.0, &child.1);
        }
        line
    }

    /// Returns the line in the file for a line in a field's text. Only a literal block (`|`) keeps the lines.
    pub fn line_within(&self, path: &str, offset: u64) -> u64 {
        let line = self.line(path);
        let is_literal = (1..).zip(self.text.lines()).any(|(number, text)| number == line && text.contains(": |"));
        if is_literal { line + offset } else { line }
    }
}

fn documents<T: DeserializeOwned>(file: &str, text: &str) -> Result<Vec<T>, Diagnostic> {
    // A snippet could quote a Secret. The manifests of a whole cluster exceed the default budget.
    let options = serde_saphyr::options! { with_snippet: false, budget: None };
    serde_saphyr::from_str_multiple_with_options(text, options).map_err(|error| Diagnostic {
        file: file.into(),
        line: error.location().map_or(1, |location| location.line()),
        level: DiagnosticLevel::Error,
        message: error.to_string(),
    })
}

/// The children of a YAML node with their lines, by key or index.
#[derive(Default)]
struct Outline(BTreeMap<String, (u64, Self)>);

impl Outline {
    fn take(&mut self, name: &str) -> Self {
        self.0.remove(name).unwrap_or_default().1
    }
}

impl<'de> Deserialize<'de> for Outline {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self::default())
    }
}

impl<'de> Visitor<'de> for Outline {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((key, child)) = map.next_entry::<Spanned<String>, Self>()? {
            self.0.insert(key.value, (key.referenced.line(), child));
        }
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<Self, A::Error> {
        while let Some(child) = list.next_element::<Spanned<Self>>()? {
            self.0.insert(self.0.len().to_string(), (child.referenced.line(), child.value));
        }
        Ok(self)
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }
}
