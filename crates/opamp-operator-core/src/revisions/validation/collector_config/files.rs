//! Turns the files of a revision into the configuration of one sample agent.

use std::collections::{BTreeMap, BTreeSet};

use opamp_operator_api::{
    remote_config::{ConfigFormat, TemplateMode},
    selector::AttributeSelector,
};

use super::{
    budget::{Budget, MAX_CONFIG_WEIGHT, MAX_TEXT_BYTES, TooCostly},
    findings::Findings,
    merge::merge_file,
    node::{Content, NODE_WEIGHT, Node, Place},
    sample_template::{Rendering, SampleTemplate},
    samples::Sample,
    unknown_text::PLACEHOLDER,
};
use crate::revisions::{
    revision::{Revision, RevisionEntry, RevisionFile, quoting},
    template::inputs::Input,
    yaml::{self, Quoting},
};

/// What it costs to start the parser.
const WORK_PER_FILE: usize = 16 * NODE_WEIGHT;
/// What a document may have cost before the parser refused it: the nodes that aliases can add.
const WORK_PER_FAULT: usize = 10_000 * NODE_WEIGHT;

/// The files of a revision in the order of their names, which is the order in which supervisors merge them.
pub(super) struct Files<'a> {
    entries: &'a [RevisionEntry],
    files: Vec<File<'a>>,
}

struct File<'a> {
    /// The index of the entry.
    entry: usize,
    source: &'a RevisionFile,
    place: Place,
    body: Body<'a>,
}

enum Body<'a> {
    Plain(&'a str),
    Template(Box<SampleTemplate<'a>>),
    TooLarge,
    /// The caller does not have the content.
    Unknown,
}

/// All files of one agent, merged.
pub(super) struct AgentConfig {
    /// A map. Its place is the first file that is checked.
    pub root: Node,
    /// Whether a file is missing from the result, because the checks cannot read it.
    pub has_unknown_file: bool,
    /// The files that the agent gets, and the lines of templates that it gets.
    pub reached: Vec<Place>,
}

impl<'a> Files<'a> {
    pub fn of(revision: &'a Revision) -> Self {
        let entries = &revision.entries[..];
        let mut sources: Vec<_> = entries
            .iter()
            .enumerate()
            .flat_map(|(index, entry)| entry.files.iter().map(move |file| (index, file)))
            .collect();
        sources.sort_by_key(|(_, file)| &file.name);
        // Samples carry constants from the conditions of one template into the output of the others.
        let templates =
            entries.iter().filter(|entry| entry.template == TemplateMode::Jinja).flat_map(|entry| &entry.files);
        let template_quoting = templates.map(|file| quoting(file.origin)).max().unwrap_or(Quoting::Allowed);
        let mut template_bytes = 0;
        let mut files = Vec::new();
        for (entry, file) in sources {
            let (quoting, bytes) = match entries[entry].template {
                TemplateMode::Disabled => (quoting(file.origin), file.body.len()),
                TemplateMode::Jinja => {
                    template_bytes += file.body.len();
                    (template_quoting, template_bytes)
                }
            };
            let place = Place { file: files.len(), line: None, quoting };
            let body = if bytes > MAX_TEXT_BYTES { Body::TooLarge } else { Body::of(file, &entries[entry], place) };
            files.push(File { entry, source: file, place, body });
        }
        Self { entries, files }
    }

    pub fn source_of(&self, place: Place) -> (&'a RevisionEntry, &'a RevisionFile) {
        let file = &self.files[place.file];
        (&self.entries[file.entry], file.source)
    }

    /// Returns the place for a finding about all files.
    pub fn first_place(&self) -> Option<Place> {
        self.first_checked(self.files.iter())
    }

    fn first_checked<'b>(&'b self, files: impl Iterator<Item = &'b File<'a>>) -> Option<Place> {
        let is_opaque = |file: &&File<'_>| self.entries[file.entry].format == ConfigFormat::Opaque;
        files.min_by_key(is_opaque).map(|file| file.place)
    }

    pub fn selectors(&self) -> impl Iterator<Item = &AttributeSelector> {
        self.entries.iter().filter_map(|entry| entry.selector.as_ref())
    }

    /// Returns the inputs that samples must make up, with the texts that conditions look for.
    pub fn template_cases(&self) -> impl Iterator<Item = (&Input, &BTreeSet<Option<String>>)> {
        self.templates().flat_map(SampleTemplate::cases)
    }

    /// Checks what does not depend on the agent.
    pub fn check_templates(&self, findings: &mut Findings<'_>) {
        self.templates().for_each(|template| template.check_source(findings));
    }

    fn templates(&self) -> impl Iterator<Item = &SampleTemplate<'a>> {
        self.files
            .iter()
            .filter_map(|file| if let Body::Template(template) = &file.body { Some(&**template) } else { None })
    }

    /// Notes the first line of each file that no sample agent has got. Returns whether there is none.
    pub fn report_unreached(&self, reached: &BTreeSet<Place>, findings: &mut Findings<'_>) -> bool {
        let mut has_reached_all = true;
        for file in &self.files {
            let lines = if let Body::Template(template) = &file.body { template.places() } else { Vec::new() };
            if let Some(place) = [file.place].into_iter().chain(lines).find(|place| !reached.contains(place)) {
                findings
                    .note(place, "none of the agents that the checks have made up gets this, so it was not checked");
                has_reached_all = false;
            }
        }
        has_reached_all
    }

    /// Returns `None` if the agent gets no file.
    pub fn config_for(
        &self,
        sample: &Sample<'_>,
        budget: &mut Budget,
        findings: &mut Findings<'_>,
    ) -> Result<Option<AgentConfig>, TooCostly> {
        let selects = |entry: &RevisionEntry| entry.selector.as_ref().is_none_or(|selector| sample.matches(selector));
        let is_selected: Vec<_> = self.entries.iter().map(selects).collect();
        let selected = || self.files.iter().filter(|file| is_selected[file.entry]);
        let Some(place) = self.first_checked(selected()) else { return Ok(None) };
        let root = Node { place, content: Content::Map(BTreeMap::new()) };
        let mut config = AgentConfig { root, has_unknown_file: false, reached: Vec::new() };
        let mut config_weight = 0;
        for file in selected() {
            config.reached.push(file.place);
            let Some(content) = file.read(sample, &mut config.reached, budget, findings)? else {
                config.has_unknown_file = true;
                continue;
            };
            let weight = content.weight();
            budget.pay(weight)?;
            config_weight += weight;
            if config_weight > MAX_CONFIG_WEIGHT {
                return Err(TooCostly);
            }
            match content {
                Content::Null => {}
                Content::Map(_) => merge_file(&mut config.root, Node { place: file.place, content }, findings),
                Content::Text(_) | Content::Scalar(_) | Content::List(_) => {
                    findings.warn(file.place, "a collector configuration must be a map");
                }
            }
        }
        Ok(Some(config))
    }
}

impl<'a> Body<'a> {
    fn of(file: &'a RevisionFile, entry: &'a RevisionEntry, place: Place) -> Self {
        // Only an opaque file can be binary. It adds nothing to the configuration.
        let text = str::from_utf8(&file.body).unwrap_or_default();
        if text.strip_prefix('#').is_some_and(|comment| comment.starts_with(PLACEHOLDER)) {
            return Self::Unknown;
        }
        match entry.template {
            TemplateMode::Disabled => Self::Plain(text),
            TemplateMode::Jinja => {
                SampleTemplate::new(text, entry, place).map_or(Self::Unknown, |it| Self::Template(it.into()))
            }
        }
    }
}

impl File<'_> {
    /// Returns `None` if the content is unknown.
    fn read(
        &self,
        sample: &Sample<'_>,
        reached: &mut Vec<Place>,
        budget: &mut Budget,
        findings: &mut Findings<'_>,
    ) -> Result<Option<Content>, TooCostly> {
        match &self.body {
            Body::Unknown => Ok(None),
            Body::TooLarge => {
                findings.note(self.place, "the file is too large to check");
                Ok(None)
            }
            // The revision is valid, so a plain file that does not parse is opaque, and not meant for the merge.
            Body::Plain(text) => {
                let parsed = parse(text, self.place.quoting, &|line| self.place.at(line), budget)?;
                Ok(Some(parsed.unwrap_or(Content::Null)))
            }
            Body::Template(template) => {
                let Some(rendering) = template.render(sample, budget, findings)? else { return Ok(None) };
                reached.extend(rendering.reached());
                self.read_rendering(&rendering, budget, findings)
            }
        }
    }

    fn read_rendering(
        &self,
        rendering: &Rendering,
        budget: &mut Budget,
        findings: &mut Findings<'_>,
    ) -> Result<Option<Content>, TooCostly> {
        let error = match parse(&rendering.text, self.place.quoting, &|line| rendering.place_of(line), budget)? {
            Ok(content) => return Ok(Some(content)),
            Err(error) => error,
        };
        if let Some(place) = rendering.fragment {
            findings.note(place, "a value or an attribute adds whole lines here, so the file was not checked");
            return Ok(None);
        }
        let place = error.line().map_or(self.place, |line| rendering.place_of(line));
        findings.warn(place, &format!("the template renders to invalid YAML: {}", error.fault()));
        Ok(None)
    }
}

fn parse(
    text: &str,
    quoting: Quoting,
    place_of: &impl Fn(usize) -> Place,
    budget: &mut Budget,
) -> Result<Result<Content, yaml::YamlError>, TooCostly> {
    budget.pay(WORK_PER_FILE + text.len())?;
    match yaml::read_as::<Content>(text, quoting) {
        Ok(content) => {
            let mut content = content.unwrap_or(Content::Null);
            content.locate(place_of);
            Ok(Ok(content))
        }
        Err(error) => {
            // Only aliases make a document cost more than its text.
            if text.contains('*') && text.contains('&') {
                budget.pay(WORK_PER_FAULT)?;
            }
            Ok(Err(error))
        }
    }
}
