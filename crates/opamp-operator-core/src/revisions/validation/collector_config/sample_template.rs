//! Renders a template for a sample agent, with placeholders for its attributes and for values from Secrets.

use std::collections::BTreeSet;

use super::{
    budget::{Budget, FUEL_PER_RENDERING, MAX_TEXT_BYTES, TooCostly},
    findings::Findings,
    node::Place,
    samples::Sample,
    unknown_text::{PLACEHOLDER, has_placeholder, known_start},
};
use crate::revisions::{
    revision::{ContentOrigin, RevisionEntry, RevisionValue},
    template::{
        Template, TemplateError, agent_with,
        dollar_signs::lines_with_own_escape,
        inputs::{Input, TemplateInputs},
        literal_braces::{advice_on_raw, line_of_runaway_comment},
        source_lines::{MarkedSource, TracedOutput},
        texts_value,
    },
};

pub(super) struct SampleTemplate<'a> {
    source: &'a str,
    entry: &'a RevisionEntry,
    place: Place,
    template: Template,
    /// The lines that can print something.
    lines: BTreeSet<usize>,
    inputs: TemplateInputs,
}

/// The output of a template for one sample agent.
pub(super) struct Rendering {
    pub text: String,
    /// The first line that a placeholder has for itself. The real text there can be any number of keys or items.
    pub fragment: Option<Place>,
    file: Place,
    source_lines: Vec<usize>,
    reached: BTreeSet<usize>,
}

impl<'a> SampleTemplate<'a> {
    /// Returns `None` if the template does not compile.
    pub fn new(source: &'a str, entry: &'a RevisionEntry, place: Place) -> Option<Self> {
        let MarkedSource { text, lines } = MarkedSource::of(source);
        let template =
            Template::compile_with(&text, place.quoting, entry.dollar_signs).ok()?.with_fuel(FUEL_PER_RENDERING);
        let mut inputs = TemplateInputs::of(source);
        inputs.cases.retain(|input, _| match input {
            Input::Uid | Input::Attribute(_) => true,
            Input::Value(name) => entry.values.get(name).and_then(public_text).is_none(),
        });
        Some(Self { source, entry, place, template, lines, inputs })
    }

    /// Returns the inputs that samples must make up, with the texts that conditions look for.
    pub fn cases(&self) -> impl Iterator<Item = (&Input, &BTreeSet<Option<String>>)> {
        self.inputs.cases.iter()
    }

    /// Returns the lines that can print something.
    pub fn places(&self) -> Vec<Place> {
        self.lines.iter().map(|line| self.place.at(*line)).collect()
    }

    pub fn check_source(&self, findings: &mut Findings<'_>) {
        for line in lines_with_own_escape(self.source) {
            let message =
                "the tag escapes $ by hand, but the operator does that for all values; remove replace(\"$\", \"$$\")";
            findings.warn(self.place.at(line), message);
        }
        if let Some(line) = line_of_runaway_comment(self.source) {
            let message =
                format!("the comment that begins here ends only with a later comment; {}", advice_on_raw("{#"));
            findings.warn(self.place.at(line), &message);
        }
    }

    /// Returns `None` if the template fails for this agent.
    pub fn render(
        &self,
        sample: &Sample<'_>,
        budget: &mut Budget,
        findings: &mut Findings<'_>,
    ) -> Result<Option<Rendering>, TooCostly> {
        let values = self.values(sample);
        budget.pay_for_rendering()?;
        budget.pay(self.source.len() + values.iter().map(|(_, text)| text.len()).sum::<usize>())?;
        let agent = agent_with(sample.get(&Input::Uid).unwrap_or(PLACEHOLDER).into(), self.attributes(sample));
        match self.template.render(&agent, &texts_value(values), self.place.quoting) {
            Ok(output) if output.len() > 2 * MAX_TEXT_BYTES => Err(TooCostly),
            Ok(output) => Ok(Some(Rendering::new(TracedOutput::of(&output), self.place))),
            Err(error) if error.is_out_of_fuel() => Err(TooCostly),
            Err(error) => {
                self.report(error, sample, findings);
                Ok(None)
            }
        }
    }

    fn values(&self, sample: &Sample<'_>) -> Vec<(String, String)> {
        let text_of = |(name, value): (&String, &RevisionValue)| {
            let text = public_text(value).or_else(|| sample.get(&Input::Value(name.clone())));
            (name.clone(), text.unwrap_or(PLACEHOLDER).to_owned())
        };
        self.entry.values.iter().map(text_of).collect()
    }

    fn attributes(&self, sample: &Sample<'_>) -> Vec<(String, String)> {
        let attribute = |input: &Input| match input {
            Input::Attribute(key) => Some((key.clone(), sample.get(input)?.to_owned())),
            Input::Uid | Input::Value(_) => None,
        };
        self.inputs.cases.keys().filter_map(attribute).collect()
    }

    fn report(&self, error: TemplateError, sample: &Sample<'_>, findings: &mut Findings<'_>) {
        // The fleet may have no agent without this attribute, and real agents know names that we cannot make up.
        let lacks_an_attribute = self.inputs.cases.keys().any(|input| sample.get(input).is_none());
        if lacks_an_attribute || self.inputs.has_computed_names {
            return;
        }
        let error = error.with_advice_on_raw(self.source);
        let place = error.line().map_or(self.place, |line| self.place.at(line));
        findings.warn(place, &format!("the template fails: {}", error.fault()));
    }
}

/// Returns the text of a value, unless it is secret or the caller does not have it.
fn public_text(value: &RevisionValue) -> Option<&str> {
    (value.origin != ContentOrigin::Secret && !has_placeholder(&value.text)).then_some(&value.text)
}

impl Rendering {
    fn new(TracedOutput { text, source_lines, reached }: TracedOutput, file: Place) -> Self {
        let mut rendering = Self { text: String::new(), fragment: None, file, source_lines, reached };
        for (number, line) in (1..).zip(text.split_inclusive('\n')) {
            let Some(indentation) = indentation_of_fragment(line) else {
                rendering.text.push_str(line);
                continue;
            };
            // As a key, the placeholder fits into the map around it, and the rest of the file can be checked.
            rendering.text.extend([indentation, PLACEHOLDER, "_line", &number.to_string(), ":\n"]);
            rendering.fragment = rendering.fragment.or_else(|| Some(rendering.place_of(number)));
        }
        rendering
    }

    /// Returns the place in the template for a line of the text.
    pub fn place_of(&self, line: usize) -> Place {
        let source_line = self.source_lines.get(line.saturating_sub(1)).or_else(|| self.source_lines.last());
        source_line.map_or(self.file, |line| self.file.at(*line))
    }

    pub fn reached(&self) -> impl Iterator<Item = Place> {
        self.reached.iter().map(|line| self.file.at(*line))
    }
}

/// Returns the spaces before a placeholder that begins a line, and is not a key.
fn indentation_of_fragment(line: &str) -> Option<&str> {
    let indentation = known_start(line).filter(|start| start.trim().is_empty())?;
    (has_placeholder(line) && !line.contains(':')).then_some(indentation)
}
